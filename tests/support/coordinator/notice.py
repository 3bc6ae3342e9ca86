"""What `test_notice.py` shares with other tests."""

from __future__ import annotations

import socket
import subprocess
from contextlib import contextmanager

import pytest

from cw_snapshot.coordinator.standby.request import MAX_MESSAGE_BYTES, parse
from cw_snapshot.snapshot.native import program


@pytest.fixture
def agent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("s")
        listener.listen()
        listener.settimeout(60)
        yield listener


@contextmanager
def standby(notice, *command):
    words = [program("cw-standby"), "--job-id=a", "--socket=s", "--on-signal", notice, *command]
    with subprocess.Popen(words) as process:
        try:
            yield process
        finally:
            process.kill()


def asked(agent, kind):
    connection, _ = agent.accept()
    assert parse(connection.recv(MAX_MESSAGE_BYTES), {}).kind == kind
    return connection
