"""A connection's process is a fork that has its imports already, and dies with the agent."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node import forked_handlers
from cw_snapshot.snapshot.kernel import procfs
from tests.support.engine import eventually

PROGRAM = """
import json, os, sys
from cw_snapshot.coordinator.node import forked_handlers
from cw_snapshot.coordinator.node.quotas.connections import claim_slot

def handle(client):
    claim_slot("begin")
    client.send(json.dumps([os.getppid(), "colorsys" in sys.modules]).encode())
    while message := client.recv(9):
        client.send(message)

sys.exit(forked_handlers.run(handle))
"""


@pytest.fixture
def handlers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[forked_handlers.ForkedHandlers]:
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setattr(forked_handlers, "python_module", lambda path: [sys.executable, path])
    made = forked_handlers.ForkedHandlers(str(tmp_path / "program.py"), os.environ, ["colorsys"])
    with closing(made._launcher):
        yield made


@contextmanager
def served(handlers: forked_handlers.ForkedHandlers) -> Iterator[tuple[int, int, socket.socket]]:
    """Yield the handler's pid, its spawner's, and the client's socket, which stays open afterwards."""
    client, accepted = socket.socketpair(type=socket.SOCK_SEQPACKET)
    slots, handlers_slots = socket.socketpair(type=socket.SOCK_SEQPACKET)
    client.settimeout(60)
    with slots, handlers(accepted, handlers_slots.fileno()) as pid:
        accepted.close()
        handlers_slots.close()
        assert json.loads(slots.recv(99)) == ["begin", None]
        slots.send(b"null")
        spawner, has_imports = json.loads(client.recv(99))
        assert has_imports
        yield pid, spawner, client


def test_a_stopped_handler_dies_when_the_agent_lets_go(handlers):
    with served(handlers) as (pid, _, client):
        assert os.getsid(pid) == pid
        os.kill(pid, signal.SIGSTOP)
        eventually("it has stopped", lambda: procfs.read_stat(pid).state == "T")
    with client:
        assert client.recv(9) == b""


def test_a_handler_outlives_its_spawner_and_the_next_gets_another(handlers):
    with served(handlers) as (pid, spawner, client), client:
        os.kill(spawner, signal.SIGKILL)
        eventually("it is an orphan", lambda: procfs.read_stat(pid).ppid != spawner)
        with served(handlers) as (_, next_spawner, next_client), next_client:
            assert next_spawner != spawner
        client.send(b"echo")
        assert client.recv(9) == b"echo"
