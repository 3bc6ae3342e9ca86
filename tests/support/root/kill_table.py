"""What `test_kill_table.py` shares with other tests."""

from __future__ import annotations

import ctypes
import os
import socket
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs, tree
from tests.support.engine import Engine, eventually
from tests.support.prefork import forked

DIE = Path(__file__).parents[1] / "die.py"
TCP_REPAIR = 19
_libc = ctypes.CDLL(None, use_errno=True)


def die(engine: Engine, victim: str, moment: str, *words: str) -> subprocess.CompletedProcess[str]:
    command = forked([sys.executable, DIE, victim, moment, *words])
    return subprocess.run(
        command, env=engine.environment, capture_output=True, text=True, timeout=120, check=False
    )


def sockets_in_repair(pids: list[int]) -> list[str]:
    found = []
    for pid in pids:
        with suppress(procfs.ProcessGoneError, ProcessLookupError):
            pidfd = os.pidfd_open(pid)
            for descriptor in procfs.descriptors(pid):
                if descriptor.target.startswith("socket:"):
                    fd = _libc.syscall(438, pidfd, descriptor.fd, 0)
                    if fd < 0:
                        continue
                    if not stat.S_ISSOCK(os.fstat(fd).st_mode):  # closed meanwhile, its number taken anew
                        os.close(fd)
                        continue
                    with socket.socket(fileno=fd) as sock, suppress(OSError):
                        if sock.getsockopt(socket.IPPROTO_TCP, TCP_REPAIR):
                            found.append(f"pid {pid} fd {descriptor.fd}")
            os.close(pidfd)
    return found


def tables() -> set[str]:
    done = subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=True)
    return {line for line in done.stdout.splitlines() if "CRIU-" in line}


def zombies(root: int) -> list[int]:
    return [m.pid for m in tree.find(root).members if m.zombie]


def assert_no_table_stays(before: set[str]) -> None:
    """Tests that run at the same time have some for a moment."""
    left = tables() - before

    def gone() -> bool:
        left.intersection_update(tables())
        return not left

    eventually("no table is left", gone, 20)


def assert_unharmed(engine: Engine, name: str, before: set[str]) -> None:
    """The job runs, and nothing of the operation is left, in a short while: the guard comes after."""
    root = engine.root(name)
    pids = [m.pid for m in tree.find(root).living]
    eventually("no task is stopped", lambda: not stopped(pids), 60)
    eventually("no socket is in repair mode", lambda: not sockets_in_repair(pids), 20)
    assert_no_table_stays(before)
    eventually("no zombie is left", lambda: not zombies(root), 20)
    init = procfs.read_stat(root).ppid
    eventually("no copy is left", lambda: procfs.children(init) == [root], 20)
    engine.assert_clean()


def stopped(pids: list[int]) -> list[int]:
    """Those that are stopped; half-made shadows were seen as members of the tree, and end."""
    found = []
    for pid in pids:
        with suppress(procfs.ProcessGoneError):
            if procfs.read_stat(pid).state in "Tt":
                found.append(pid)
    return found
