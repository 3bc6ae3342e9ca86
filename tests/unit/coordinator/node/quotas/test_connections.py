"""Which connections get a process."""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.quotas import connections
from cw_snapshot.coordinator.node.quotas.slots import SlotLimit
from cw_snapshot.coordinator.standby.service import LIMITS
from tests.support.engine import eventually

PROCESS = """import os, socket, sys
client = socket.socket(fileno=int(sys.argv[1]))
agent = socket.socket(fileno=int(os.environ["CW_AGENT_SLOTS_FD"]))
if (request := client.recv(99)) != b'"stall"':
    agent.send(request)
    if (answer := agent.recv(4096)) != b"null":
        client.send(answer); sys.exit()
client.send(b"served"); client.recv(1)"""
"""Claims what its client says. A real one takes half a second to start."""
Connect = Callable[[int, object], socket.socket]


@pytest.fixture
def connect(lasting: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    """Connects as a uid to a socket with small limits, and sends a request unless it is None."""
    monkeypatch.setattr(connections, "OPENING", replace(connections.OPENING, per_owner=1, total=1))
    monkeypatch.setattr(connections, "QUEUED", replace(connections.QUEUED, per_owner=2, total=2))
    kinds = {kind: replace(limit, per_owner=2, total=2) for kind, limit in LIMITS.kinds.items()}
    limits = replace(LIMITS, kinds=kinds, container=SlotLimit("connections of a container", 4))
    uids: list[int] = []
    handlers = connections.ExecutedHandlers([sys.executable, "-ISc", PROCESS], {})
    served = connections.ConnectionServer(handlers, limits, lambda _: (os.getpid(), uids.pop(0), 0))
    listener = local_socket._listen(lasting / "s")
    threading.Thread(target=served.serve, args=(listener,), daemon=True).start()
    with ExitStack() as kept:

        def as_uid(uid: int, request: object) -> socket.socket:
            uids.append(uid)
            client = kept.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            client.connect(str(lasting / "s"))
            client.settimeout(60)
            with suppress(ConnectionError):
                if request is not None:
                    client.send(json.dumps(request).encode())
            return client

        yield as_uid


def answer(client: socket.socket) -> str:
    with suppress(ConnectionResetError):
        return client.recv(4096).decode()
    return client.recv(4096).decode()


def test_an_owners_containers_leave_room_for_others_and_for_its_notices(connect: Connect) -> None:
    held = [connect(uid, ["begin", "team"]) for uid in (1, 2)]
    assert list(map(answer, held)) == ["served"] * 2
    assert "starting containers of an owner" in answer(connect(3, ["begin", "team"]))
    assert answer(connect(4, ["begin", "other"])) == "served"
    for kind in ("notice", "notice", "ended"):
        assert answer(connect(1, [kind, "team"])) == "served"
    assert answer(connect(1, None)).startswith("note Past the limit on connections of a container")
    for client in held:
        client.close()
    eventually("there is room again", lambda: answer(connect(5, ["begin", "team"])) == "served")


def test_a_burst_is_queued_and_holds_up_nobody_else(connect: Connect) -> None:
    stalled = connect(1, "stall")
    assert answer(stalled) == "served"
    queued = [connect(1, ["begin", None]) for _ in range(2)]
    assert "limit on queued connections" in answer(connect(1, ["begin", None]))
    assert answer(connect(2, ["notice", None])) == "served"
    stalled.close()
    assert list(map(answer, queued)) == ["served"] * 2


def test_a_silent_connection_times_out(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "REQUEST_SECONDS", 0.01)
    for _ in range(5):  # more than may be queued
        silent = connect(1, None)
        assert "limit on time for a request" in answer(silent) and answer(silent) == ""


def test_a_socket_has_one_agent(lasting: Path) -> None:
    with local_socket._listen(lasting / "s"), pytest.raises(local_socket.SocketError, match="another agent"):
        local_socket.serve(lasting / "s", connections.ExecutedHandlers(["true"], {}), LIMITS)
