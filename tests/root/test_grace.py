"""Ending a job."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.snapshot.kernel import procfs
from tests.support.engine import COUNTER, Engine

pytestmark = pytest.mark.root

LISTENS = 'import socket; door = socket.create_server(("127.0.0.1", 0))\n'
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_O_TRACEEXIT = 17, 0x4206, 0x40


def test_without_grace_no_handler_runs(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    engine.job("j", ["sleep", "1000"])
    sent, kill = [], os.kill
    monkeypatch.setattr(os, "kill", lambda pid, number: (sent.append(number), kill(pid, number)))
    assert stop(engine.store, "j", timedelta()).exit_code == 128 + signal.SIGKILL
    assert signal.SIGTERM not in sent


@pytest.mark.slow
def test_a_restore_waits_for_ranks_that_are_still_exiting(engine: Engine) -> None:
    """A large rank keeps its sockets while its memory is freed. This one is held in its exit instead."""
    engine.job("j", ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-u", "-c", LISTENS + COUNTER])
    engine.wait_lines("j", 3)
    engine.take("j")
    (rank,), ptrace = procfs.children(engine.root("j")), ctypes.CDLL(None).ptrace
    assert ptrace(PTRACE_SEIZE, rank, None, ctypes.c_long(PTRACE_O_TRACEEXIT)) == 0
    try:
        engine.ok("stop", "j", "--kill-after", "0s")
        restore = engine.start("restore", "latest:j")
        with suppress(subprocess.TimeoutExpired):
            restore.wait(3)
    finally:
        assert ptrace(PTRACE_DETACH, rank, None, None) == 0
    assert restore.wait(60) == 0
    engine.wait_lines("j", 3)
