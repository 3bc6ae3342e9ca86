"""The launcher of helper processes."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from cw_snapshot._system.launcher import NULL, HelperMode, HelperProcess, helper_socket


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        (HelperMode.ATTACHED, set()),
        (HelperMode.SESSION, {"group", "session"}),
        (HelperMode.PRIVATE_SESSION, {"group", "session", "umask"}),
        (HelperMode.DAEMON, {"group", "session", "folder"}),
        (HelperMode.GROUP_LEADER, {"group", "folder"}),
    ],
)
def test_what_each_mode_detaches(
    mode: HelperMode, expected: set[str], request: pytest.FixtureRequest
) -> None:
    umask = os.umask(0o022)
    request.addfinalizer(lambda: os.umask(umask))
    with HelperProcess("cat", ["cat"], mode) as helper:
        has_its_own = {
            "group": os.getpgid(helper.pid) == helper.pid,
            "session": os.getsid(helper.pid) == helper.pid,
            "folder": os.readlink(f"/proc/{helper.pid}/cwd") == "/",
            "umask": "Umask:\t0077" in Path(f"/proc/{helper.pid}/status").read_text(),
        }
    assert {name for name, is_own in has_its_own.items() if is_own} == expected


def test_the_log_has_start_and_status_and_no_secret(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "cw_snapshot")
    command = ["/bin/sh", "-c", "read line; echo $0 $KEY $line; exit 3", "argument"]
    helper = HelperProcess("echo", command, env={"KEY": "variable"})
    assert helper.finish(b"request\n").stdout == b"argument variable request\n"
    assert [record.message for record in caplog.records if record.module == "launcher"] == [
        f"started echo as pid {helper.pid}",
        f"echo (pid {helper.pid}) has ended with status 3",
    ]


def test_a_late_helper_is_killed() -> None:
    helper = HelperProcess("sleep", ["sleep", "10"])
    with pytest.raises(subprocess.TimeoutExpired):
        helper.finish(seconds=0)
    assert helper.returncode == -signal.SIGKILL


def test_a_dead_helper_can_be_written_to_and_ended() -> None:
    helper = HelperProcess("true", ["true"])
    helper.wait()
    for _ in range(2):
        helper.send(b"unread")
        helper.end()
    assert helper.stdin.closed and helper.stdout.closed


def test_the_socket_ends_with_its_helper() -> None:
    with helper_socket() as (our_end, fd):
        HelperProcess("cat", ["cat"], stdio=(fd, fd, NULL)).end()
    with our_end:
        our_end.setblocking(False)
        assert our_end.recv(1) == b""


def test_a_failed_start_leaves_no_socket() -> None:
    with pytest.raises(FileNotFoundError), helper_socket() as (our_end, fd):
        HelperProcess("missing", ["/no/such/program"], fds=[fd])
    assert our_end.fileno() == -1
