"""The pids of hollow processes. Each has a folder while it lives, so that all real processes can see it."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from benchmarks.hollow.nodes.patching import rebind
from benchmarks.hollow.scenario import FOLDER, RANKS
from cw_snapshot.snapshot.kernel import procfs

PROC = FOLDER / "proc"
FIRST_PID = 10_000_000
"""Above PID_MAX_LIMIT, so no real process has it."""
ROOT_PID = 2
"""Of a job's root, in its own pid namespace."""
_PIDS_A_NODE = 10_000
_used = Counter[int]()


def create(node: int) -> int:
    """Return a new pid of a node. The next ones are left for its ranks."""
    _used[node] += 1 + RANKS
    pid = FIRST_PID + node * _PIDS_A_NODE + _used[node]
    (PROC / str(pid)).mkdir(parents=True)
    return pid


def remove(pid: int) -> None:
    shutil.rmtree(PROC / str(pid))


def for_hollow_pids(real: Callable[..., Any], hollow: Callable[..., Any]) -> Callable[..., Any]:
    return lambda pid, *arguments: (hollow if pid >= FIRST_PID else real)(pid, *arguments)


def _is_running(pid: int, _starttime: int = 0) -> bool:
    return (PROC / str(pid)).exists()


def _read_stat(pid: int) -> SimpleNamespace:
    if not _is_running(pid):
        raise procfs.ProcessGoneError(pid=pid)
    return SimpleNamespace(starttime=pid, ppid=0, state="S", comm="hollow")


def show_to_product() -> None:
    rebind(
        {
            "snapshot.kernel.procfs:is_running": for_hollow_pids(procfs.is_running, _is_running),
            "snapshot.kernel.procfs:read_stat": for_hollow_pids(procfs.read_stat, _read_stat),
        }
    )
