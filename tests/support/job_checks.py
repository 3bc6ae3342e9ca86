"""A job that can be made untakeable at will, and the processes that check it."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.support.engine import alive, eventually
from tests.support.users import PYTHON

OFTEN = {"CWSNAP_FIRST_CHECK_S": "0.2"}
_SOURCE = """import ctypes, os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print("ready", flush=True)
while signal.sigwait([signal.SIGUSR1]):
    if not (child := os.fork()):
        ctypes.CDLL(None).prctl(15, b"<b>\\x1b[31m")
        ctypes.CDLL(None).ptrace(0, 0, 0, 0)
        signal.pause()
    signal.sigwait([signal.SIGUSR1])
    os.kill(child, signal.SIGKILL)
    os.wait()"""
TOGGLING = [PYTHON, "-c", _SOURCE]
"""Each SIGUSR1 makes it start or end a traced child, which refuses takes and has markup in its name."""
TRACED = "IS NOT PROTECTED: a debugger or tracer is attached"
WITHDRAWN = "no longer found: a debugger or tracer is attached"


def toggle(root: int) -> None:
    os.kill(root, signal.SIGUSR1)


def processes(module: str, folder: Path) -> list[int]:
    """The running `watcher` or `check` programs whose state directory is below a folder."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (entry / "cmdline").read_text(errors="replace")
            if f".checks.{module}\0" in words and f"{folder}/" in words:
                found.append(int(entry.name))
    return found


def wait_for_checks(count: int, folder: Path) -> None:
    """Wait until so many checks have begun and ended."""
    seen: set[int] = set()

    def enough() -> bool:
        seen.update(set(processes("check", folder)) - earlier)
        return sum(not alive(pid) for pid in seen) >= count

    earlier = set(processes("check", folder))
    eventually(f"{count} checks", enough, pause=0.05)


def assert_none_left(folder: Path) -> None:
    eventually("no watcher is left", lambda: not processes("watcher", folder) + processes("check", folder))
