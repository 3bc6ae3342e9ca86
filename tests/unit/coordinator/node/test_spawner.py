"""Workers are forks of one spawner, outlive it, and never run code that was replaced."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.spawner import COMM, WorkerLauncher
from cw_snapshot.snapshot.kernel import procfs
from tests.support.engine import eventually

PROGRAM = """
import json, os, sys
from cw_snapshot.coordinator.node import spawner as spawning

def main(arguments):
    loaded = [name for name in ("release", "colorsys") if name in sys.modules]
    import release
    fds = len(os.listdir("/proc/self/fd"))
    os.write(int(arguments[0]), json.dumps([os.getppid(), release.NAME, loaded, fds]).encode())
    return int(os.read(int(arguments[0]), 9) or 0)

words = sys.argv[1:]
sys.exit(spawning.serve(words, main, ["release"]) if words[0] == spawning.SPAWNER else main(words))
"""


class Started:
    def __init__(self, workers: WorkerLauncher, *needs: str) -> None:
        self.connection, theirs = socket.socketpair()
        with theirs:
            self.process = workers.start(theirs, needs)
        self.parent, self.release, self.loaded, self.fds = json.loads(self.connection.recv(999))

    def end(self, status: int) -> int:
        """Have it exit, or with a negative status kill it."""
        with self.connection:
            if status < 0:
                os.kill(self.process.pid, -status)
            else:
                self.connection.send(b"%d" % status)
            assert not self.connection.recv(1), "no other process holds its connection"
        return self.process.wait()


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[WorkerLauncher]:
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "release.py").write_text("NAME = 'old'")
    with closing(WorkerLauncher([sys.executable, str(tmp_path / "program.py")], "n1", os.environ)) as made:
        yield made


def test_workers_share_imports_and_nothing_else(workers: WorkerLauncher) -> None:
    first, second = Started(workers, "colorsys", "not_installed"), Started(workers)
    assert first.parent == second.parent
    assert Path(f"/proc/{first.parent}/comm").read_text().strip() == COMM
    assert Path(f"/proc/{first.process.pid}/comm").read_text().strip() != COMM
    assert first.loaded == second.loaded == ["release", "colorsys"]
    assert first.fds == second.fds
    assert first.end(-signal.SIGUSR1) == -signal.SIGUSR1
    assert second.end(3) == second.process.wait() == 3


@pytest.mark.parametrize("gone", ["agent", "spawner"])
def test_workers_outlive_the_spawner(workers: WorkerLauncher, gone: str) -> None:
    first, second = Started(workers), Started(workers)
    assert first.parent != os.getpid()
    if gone == "agent":
        workers.close()
    else:
        os.kill(first.parent, signal.SIGKILL)
    eventually("the spawner is gone", lambda: not Path(f"/proc/{first.parent}").exists())
    third = Started(workers)
    assert third.loaded == ["release"]
    assert (first.end(0), second.end(-9), third.end(0)) == (0, -9, 0)


def test_the_first_worker_after_an_upgrade_is_new(workers: WorkerLauncher, tmp_path: Path) -> None:
    before = Started(workers)
    (tmp_path / "release.py").write_text("NAME = 'newer'")
    after = Started(workers)
    assert (before.release, after.release, after.loaded) == ("old", "newer", ["release"])
    assert before.end(0) == after.end(0) == 0


class KeptReady:
    """A launcher whose checks the test counts, and for which it pretends that an operation runs."""

    def __init__(self, workers: WorkerLauncher, *needs: str) -> None:
        self.busy, self._checks = False, threading.Semaphore(0)
        workers.keep_ready(needs, self._is_busy, after=timedelta(), every=timedelta(milliseconds=10))

    def _is_busy(self) -> bool:
        self._checks.release()
        return self.busy

    def after_a_check(self, tmp_path: Path) -> list[int]:
        """Return the test's spawners, once a whole check has run."""
        while self._checks.acquire(blocking=False):
            pass
        assert self._checks.acquire(timeout=30) and self._checks.acquire(timeout=30)
        found = []
        for pid in procfs.children(os.getpid()):
            with suppress(OSError):
                if bytes(tmp_path) in Path(f"/proc/{pid}/cmdline").read_bytes():
                    found.append(pid)
        return found


@pytest.mark.parametrize("event", ["death", "upgrade"])
def test_the_spawner_is_replaced_between_operations(
    workers: WorkerLauncher, tmp_path: Path, event: str
) -> None:
    kept = KeptReady(workers, "colorsys")
    (first,) = kept.after_a_check(tmp_path)
    assert kept.after_a_check(tmp_path) == [first] and not procfs.children(first)

    kept.busy = True
    kept.after_a_check(tmp_path)
    if event == "death":
        os.kill(first, signal.SIGKILL)
    else:
        (tmp_path / "release.py").write_text("NAME = 'newer'")
    assert set(kept.after_a_check(tmp_path)) <= {first}

    kept.busy = False
    (second,) = set(kept.after_a_check(tmp_path)) - {first}
    worker = Started(workers)
    assert (worker.parent, worker.loaded) == (second, ["release", "colorsys"])
    assert worker.release == ("old" if event == "death" else "newer")
    assert worker.end(0) == 0
    workers.close()
    eventually("it ends with its agent", lambda: not Path(f"/proc/{second}").exists())


def test_a_new_spawner_imports_what_earlier_workers_needed(workers: WorkerLauncher) -> None:
    first = Started(workers, "colorsys")
    os.kill(first.parent, signal.SIGKILL)
    second = Started(workers)
    assert second.parent != first.parent and "colorsys" in second.loaded
    assert first.end(0) == second.end(0) == 0


def test_a_worker_starts_although_no_spawner_stays(workers: WorkerLauncher, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM.replace('spawning.serve(words, main, ["release"])', "0"))
    cold = Started(workers)
    assert (cold.parent, cold.end(5)) == (os.getpid(), 5)
