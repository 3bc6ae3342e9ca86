"""Checks whether there is room for what a take adds to a job: memory, tasks, and criu's images on a tmpfs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup, PidsGroup
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.work_folder import PARENT
from cw_snapshot.snapshot.memory.shadows.memory_watch import reserve
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize

CLONES = 2
"""How many extra tasks exist at once while one shadow is made: the shadow, and the short-lived process that
forks it.
"""
CLONE_BYTES = 256 << 10
"""The kernel memory that one forked process needs besides page tables: stack, task, mappings."""
_MIB = 1 << 20

_PROCESS_IMAGE_BYTES = 256 << 10
_THREAD_IMAGE_BYTES = 16 << 10
"""The estimated size of criu's image of one thread (core-TID.img), which includes its vector registers."""
_ENTRY_IMAGE_BYTES = 256
"""The size of one mapping or descriptor in criu's images."""
_QUEUE_BYTES = 64 << 10
"""The bytes of queued data that we assume for each pipe or socket when we estimate the size of criu's images:
a pipe's default capacity (pipe(7)).
"""
_IMAGE_BASE_BYTES = 8 << 20
"""The size of the work files that every take writes: the record of how the shadows were made, the table of
the memory mappings' flags, and criu's log.
"""


class NoRoomToCopyError(CwError):
    """No shadow (a copy-on-write fork of the job) could be made, and a full copy of the job's memory does not
    fit into the memory that is left ({needed} MiB needed, {available} MiB available); the job keeps running.

    Fix: run `take --plan`, which shows the limit that prevents the fork. Raise that limit, and take again.
    """

    code = "no-room-to-copy"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class TakeOverhead:
    """The memory and tmpfs space that a take of one tree needs, in bytes."""

    processes: int
    rewritable: int
    """The bytes of the job's private memory. The shadows cost that much extra memory if the job overwrites
    all of it while they live.
    """
    clone: int
    """The bytes that forking the shadows charges at once to the job's memory cgroup: page tables, and pages
    pinned for DMA, which a fork copies (mm/memory.c, copy_present_page).
    """
    images: int
    """The bytes that criu's images need on the tmpfs to which a take writes them, including the job's shared
    memory and its open but deleted files.
    """


def overhead(facts: TreeSize) -> TakeOverhead:
    """Estimate the memory and tmpfs space that a take needs, from the measured size of a running tree."""
    return TakeOverhead(
        processes=facts.processes,
        rewritable=facts.private_bytes,
        clone=CLONE_BYTES * facts.processes + facts.page_table_bytes + facts.pinned_bytes,
        images=_IMAGE_BASE_BYTES
        + _PROCESS_IMAGE_BYTES * facts.processes
        + _THREAD_IMAGE_BYTES * facts.threads
        + _ENTRY_IMAGE_BYTES * (facts.descriptors + facts.mappings)
        + _QUEUE_BYTES * facts.queues
        + facts.shared_bytes,
    )


def clone_bytes(tree: Tree) -> int:
    """Return the bytes of memory that forking a tree's shadows costs at once: page tables, and copies of the
    pages pinned for DMA. Unlike :func:`overhead`, it reads only /proc/PID/status, so it is quick.
    """
    total = 0
    for member in tree.living:
        with suppress(ProcessGoneError):
            total += CLONE_BYTES + procfs.status_bytes(procfs.status(member.pid), "VmPTE", "VmPin")
    return total


def require_room_for_copies(pids: Iterable[int]) -> None:
    """Raise :class:`NoRoomToCopyError` if a copy of these stopped processes' private memory would not fit
    into the memory that our own process has left. Making the copy could then get one of them OOM-killed.
    """
    needed = sum(procfs.status_bytes(procfs.status(pid), "RssAnon", "VmSwap") for pid in pids)
    available = min(group.headroom for group in cgroups.memory_of([os.getpid()]))
    if needed > available:
        raise NoRoomToCopyError(needed=needed // _MIB, available=available // _MIB)


def findings(tree: Tree, facts: TreeSize) -> Iterator[Finding]:
    """Yield findings about memory, pids and tmpfs space that a take of this running tree would lack."""
    pids = [member.pid for member in tree.living]
    need = overhead(facts)
    yield from check_memory(need, cgroups.memory_of(pids))
    yield from check_pids(need, cgroups.pids_of(pids))
    yield from check_image_space(need, free_bytes(PARENT), procfs.meminfo()["MemAvailable"])


def check_memory(need: TakeOverhead, groups: Sequence[MemoryGroup]) -> Iterator[Finding]:
    """Warn if not even the forks fit into the job's memory limit. :mod:`.shadow_budget` has the rest."""
    tightest = min(groups, key=lambda group: group.headroom)
    if any(group.headroom - reserve(group) < need.clone for group in groups):
        yield Finding(
            "clone-headroom",
            Severity.WARNING,
            "no shadow will be made, because the page tables of such a fork could exceed the job's memory "
            "limit. The job's memory is read during the pause instead",
            f"{tightest}; page tables and pinned memory {need.clone // 1024} KiB",
            "raise the limit",
        )


def check_pids(need: TakeOverhead, groups: Sequence[PidsGroup]) -> Iterator[Finding]:
    """Warn if pids.max leaves no room to fork the shadows. The pages are then read during the pause."""
    for group in groups:
        if group.limit - group.tasks < CLONES * need.processes:
            yield Finding(
                "pids-headroom",
                Severity.WARNING,
                "no shadow can be made of some processes, because pids.max leaves no room to fork them; "
                "their pages are read during the pause",
                f"{group}; {CLONES * need.processes} more tasks are needed for a moment",
                "raise pids.max",
            )
            return


def check_image_space(need: TakeOverhead, tmpfs: int | None, available: int) -> Iterator[Finding]:
    """Refuse if criu's images would not fit into the tmpfs, which must not fill up during the pause.

    :param tmpfs: bytes free there; None when it has no limit.
    """
    room = available if tmpfs is None else min(tmpfs, available)
    if room < need.images:
        yield Finding(
            "image-room",
            Severity.REFUSAL,
            "the job's shared memory, unlinked files and criu's images do not fit into the folder to which "
            "they are written during the pause",
            f"{PARENT}: {need.images // _MIB} MiB needed, {room // _MIB} MiB free",
            f"mount -o remount,size=... {PARENT}, or free memory",
        )


def free_bytes(path: Path) -> int | None:
    """Return the free bytes on a file system; None if it has no limit (a tmpfs with size=0)."""
    usage = os.statvfs(path)
    return usage.f_bavail * usage.f_frsize if usage.f_blocks else None
