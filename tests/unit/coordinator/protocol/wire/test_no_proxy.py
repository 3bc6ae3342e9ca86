"""Calls to agents stay inside the cluster."""

from __future__ import annotations

import select
import socket
from datetime import timedelta

import grpc
import pytest

from cw_snapshot.coordinator.cluster.agents import AgentClient, NodeUnreachableError
from cw_snapshot.coordinator.host.runtime import wait_for


def test_a_proxy_in_the_environment_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy, socket.socket() as agent:
        agent.bind(("127.0.0.1", 0))  # refuses connections
        for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        client = AgentClient("n1", f"127.0.0.1:{agent.getsockname()[1]}", grpc.ssl_channel_credentials())
        try:
            with pytest.raises(NodeUnreachableError, match="refused"):
                client.describe(limit=timedelta(seconds=20))
        finally:
            wait_for(client.channel.close())
        assert not select.select([proxy], [], [], 0)[0]
