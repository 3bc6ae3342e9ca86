"""A Python like conda's gets the system calls that it lacks."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from cw_snapshot._system import missing_calls


def test_they_behave_as_pythons_own(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("os.memfd_create", "os.pidfd_open", "signal.pidfd_send_signal"):
        monkeypatch.delattr(name)
    missing_calls.supply()
    with os.fdopen(os.memfd_create("mine")) as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:mine")
        assert not os.get_inheritable(file.fileno())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pidfd = os.pidfd_open(child.pid)
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, 0)
    os.close(pidfd)
