"""What a peer outside the job sees when the job ends: a reset only if we have killed it."""

from __future__ import annotations

import socket
import sys

import pytest

pytestmark = pytest.mark.root
CLIENT = """import os, socket, sys, time
if not os.fork():
    connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
time.sleep(1000)"""


@pytest.mark.parametrize(
    ("words", "reset"),
    [("stop client", False), ("stop client --kill-after 0s", True), ("take client --stop --force", True)],
)
def test_only_a_kill_resets_connections(engine, words, reset):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        engine.job("client", [sys.executable, "-c", CLIENT, str(listener.getsockname()[1])])
        with listener.accept()[0] as peer:
            peer.settimeout(60)
            engine.ok(*words.split())
            if reset:
                with pytest.raises(ConnectionResetError):
                    peer.recv(1)
            else:
                assert peer.recv(1) == b""
