"""Notices that reach cw-standby before and after its job. The test plays the agent."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from cw_snapshot.coordinator.standby.request import MESSAGE, parse
from cw_snapshot.snapshot.native import program
from tests.engine import eventually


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
    assert parse(connection.recv(MESSAGE), {}).kind == kind
    return connection


def start(connection):
    connection.send(b"fork")
    connection.recv(MESSAGE)
    connection.send(b"go")


def deliver(process, number):
    os.kill(process.pid, number)
    status = Path(f"/proc/{process.pid}/status")
    eventually("it has read the signal", lambda: f"ShdPnd:\t{0:016}" in status.read_text())


def test_a_notice_during_the_start_is_kept(agent):
    with standby("USR1", "sleep", "infinity") as process, asked(agent, "begin") as connection:
        deliver(process, signal.SIGUSR1)
        start(connection)
        asked(agent, "notice").close()


def test_a_notice_just_after_a_take_has_ended_the_job_keeps_the_status(agent):
    with standby("TERM", "sh", "-c", "kill -9 $$") as process:
        with asked(agent, "begin") as connection:
            start(connection)
        with asked(agent, "ended") as connection:
            deliver(process, signal.SIGTERM)
            connection.send(b"exit 75")
        assert process.wait() == 75
