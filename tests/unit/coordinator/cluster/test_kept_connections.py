"""Which calls share a connection, and when it is closed."""

import gc
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.connections.kept import KeptConnections
from cw_snapshot.coordinator.cluster.connections.reachability import without_asking
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import service


@pytest.fixture
def kept():
    return KeptConnections()


@pytest.fixture
def cluster(kept, monkeypatch):
    monkeypatch.setattr(TlsIdentity, "client", lambda _: None)
    monkeypatch.setattr(runtime, "open_channel", lambda *_: Mock(close=AsyncMock(), answer=AsyncMock()))
    monkeypatch.setattr(service, "call", lambda channel, *_: channel.answer)
    return kept.serving(Cluster({"n1": "n1:1", "n2": "n2:1"}, TlsIdentity(Path(), Path(), Path())))


def call(cluster, options=()):
    """Call n1, and return the channel that was used."""
    with cluster.connect(["n1"], options) as clients:
        clients["n1"].describe()
        return clients["n1"].channel


def test_rounds_share_a_connection_until_the_end(cluster, kept):
    first = call(cluster)
    assert call(cluster.only(["n1"])) is first and not first.close.called
    kept.close()
    assert first.close.called
    assert call(cluster).close.called, "a late caller leaves nothing open"


def test_a_failed_connection_is_replaced_and_closed_by_its_last_user(cluster):
    with cluster.connect(["n1"]) as clients:
        first = clients["n1"].channel
        first.answer.side_effect = grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, None, None)
        with pytest.raises(NodeUnreachableError):
            call(cluster)
        assert call(cluster) is not first and not first.close.called
    assert first.close.called


def test_nobody_waits_for_the_back_off_or_calls_an_old_address(cluster):
    first = call(cluster)
    first.get_state.return_value = grpc.ChannelConnectivity.TRANSIENT_FAILURE
    second = call(cluster)
    assert second is not first and first.close.called
    assert call(replace(cluster, nodes={"n1": "elsewhere:1"})) is not second


def test_special_clients_are_not_shared(cluster):
    first = call(cluster)
    assert call(cluster, service.QUICK_KEEPALIVE).close.called
    assert call(cluster.with_own_connections()).close.called
    with pytest.raises(NodeUnreachableError, match="it is off"):
        call(without_asking(cluster, {"n1": "it is off"}))
    assert call(cluster) is first and not first.close.called


def test_the_collector_does_not_wait_for_the_event_loop(cluster):
    forgotten = KeptConnections()
    channel = call(forgotten.serving(cluster))
    del forgotten
    gc.collect()
    assert not channel.close.called
