"""Long calls of some owners leave an agent's real server to all others."""

from __future__ import annotations

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node import server
from cw_snapshot.coordinator.node.agent import Agent
from cw_snapshot.coordinator.node.quotas import calls
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.errors import LimitError
from cw_snapshot.lab import certificates

ALICE, BOB = ({"via": "socket", "uid": uid} for uid in (1001, 1002))
POD = {"via": "standby", "uid": 0, "owner": "kubernetes:team"}
EACH, PATIENCE = 17, timedelta(minutes=1).total_seconds()


def test_stops_with_a_long_grace_do_not_silence_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, over = threading.Semaphore(0), threading.Event()

    class Stopping(Agent):
        def start_services(self, address: str) -> None:
            pass

        def end(self, request: wire.EndRequest) -> wire.JobFacts:
            if request.grace_seconds:
                begun.release()
                over.wait()
            return wire.JobFacts()

    monkeypatch.setattr(calls, "EACH", EACH)
    monkeypatch.setattr(calls, "TOTAL", 2 * EACH)
    monkeypatch.setattr(server, "recover_dead_operations", list)
    certificates.write_certificates("test", {"n1": "127.0.0.1"}, tmp_path)
    node, lead = (
        TlsIdentity(tmp_path / "ca.pem", tmp_path / f"{name}.pem", tmp_path / f"{name}.key")
        for name in ("n1", "coordinator")
    )
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    agent = Stopping("n1", Settings(state_dir=tmp_path))
    monkeypatch.setattr(agent.workers, "keep_ready", lambda *_, **__: None)
    serving = server.serve(agent, address, node, lambda: None)
    options = [("grpc.ssl_target_name_override", "n1"), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(address, lead.client(), options) as channel, ThreadPoolExecutor(99) as pool:

        def call(name: str, request: bytes, who: object) -> bytes:
            method = channel.unary_unary(f"/{service.SERVICE}/{name}")
            return bytes(method(request, timeout=PATIENCE, metadata=service.metadata(json.dumps(who))))

        slow = wire.EndRequest(grace_seconds=60).SerializeToString()
        try:
            stops = [pool.submit(call, "End", slow, who) for who in [ALICE, POD, {"via": "command"}] * EACH]
            assert all(begun.acquire(timeout=PATIENCE) for _ in stops)
            for who in (ALICE, POD):
                with pytest.raises(grpc.RpcError, match="limit on stops of an owner on a node: 18, where 17"):
                    call("End", b"", who)
                assert wire.NodeFacts.FromString(call("Describe", b"", who)).node == "n1"
            call("Job", wire.JobQuery(job="job").SerializeToString(), ALICE)
            call("End", b"", BOB)
            call("End", b"", {"via": "command"})
            over.set()
            for stop in stops:
                stop.result()
            call("End", b"", ALICE)
        finally:
            over.set()
            serving.stop(None).wait()


def test_leases_get_through(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "EACH", 1)
    counted = calls.CallLimiter()
    with counted.counting("cache", POD), counted.counting("lease", POD), counted.counting("operate", POD):
        refused = counted.counting("log", POD)
        with pytest.raises(LimitError, match="other calls"), refused:
            pass
