"""Finding the NUMA node that holds some pages, and running on it."""

from __future__ import annotations

import ctypes
import mmap
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.id_lists import parse_id_list
from cw_snapshot.snapshot.kernel.pagemap import Runs

NODES = Path("/sys/devices/system/node")
_SAMPLES = 127
"""How many pages are looked at. It is odd, so that interleaved pages are seen on all their nodes."""


def node_of_process(pid: int, runs: Runs) -> int | None:
    """Return the node that has most of these pages of a process; None if they are spread, or unknown."""
    return usual_node(_nodes_at(pid, _sample(runs)))


def node_of_file(fd: int, runs: Runs) -> int | None:
    """Return the node that has most of these pages of a file; None if they are spread, or unknown."""
    with suppress(OSError, ValueError), mmap.mmap(fd, 0, prot=mmap.PROT_READ) as mapped:
        base = np.frombuffer(mapped, np.uint8).ctypes.data
        offsets = _sample(runs)
        for offset in offsets:
            _ = mapped[offset]  # touch the page: the kernel reports only pages that are in our page tables
        return usual_node(_nodes_at(0, [base + offset for offset in offsets]))
    return None


def usual_node(nodes: Sequence[int]) -> int | None:
    """Return the node that is more than two thirds of `nodes`, in which negative numbers are errors."""
    counts = Counter(node for node in nodes if node >= 0)
    return next((node for node, count in counts.items() if 3 * count > 2 * counts.total()), None)


def cpus_of(node: int) -> set[int]:
    """Return the CPUs of a node."""
    return set(parse_id_list((NODES / f"node{node}" / "cpulist").read_text().strip()))


def run_on(node: int | None) -> None:
    """Keep the calling thread, and those that it starts, on a node's CPUs, if it may use any of them. The
    memory that they touch first then comes from that node.
    """
    if node is None:
        return
    with suppress(OSError):
        cpus = cpus_of(node) & os.sched_getaffinity(0)
        if cpus:
            os.sched_setaffinity(0, cpus)


def _sample(runs: Runs) -> list[int]:
    """Return addresses that are spread evenly over the bytes of `runs`."""
    if not runs:
        return []
    starts, sizes = np.array(runs, np.int64).T
    # Choose positions as if the runs lay end to end, then translate those back to addresses.
    ends = np.cumsum(sizes)
    positions = np.arange(_SAMPLES) * int(ends[-1]) // _SAMPLES
    run_indices = np.searchsorted(ends, positions, side="right")
    offsets_in_run = positions - (ends - sizes)[run_indices]
    return list(map(int, starts[run_indices] + offsets_in_run))


def _nodes_at(pid: int, addresses: Sequence[int]) -> list[int]:
    """Return the node of the page at each address. Without target nodes, move_pages(2) only tells that."""
    count = len(addresses)
    pages = (ctypes.c_void_p * count)(*addresses)
    status = (ctypes.c_int * count)()
    failed = LIBC.syscall(call_number("move_pages"), pid, ctypes.c_ulong(count), pages, None, status, 0)
    return [] if failed else list(status)
