"""Staging mappings: mappings in a restoring criu that each mirror an address range of one process
of the job.
"""

from __future__ import annotations

import mmap
import resource
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.family_images import run_of
from cw_snapshot.snapshot.memory.ranges import Addresses, RangeAccumulator, Ranges
from cw_snapshot.snapshot.memory.staging.remap_table import huge_page_bytes

_MAP_NORESERVE = 0x4000
_VMA_REGULAR, _VMA_HEAP, _VMA_NOT_ACCOUNTABLE = 1, 1 << 5, 1 << 18
"""criu/include/image.h."""
_STRICT_OVERCOMMIT = 2
_NEWEST_CRIU = (4, 2)
"""Remapping relies on criu's internals. Raise this when tests/root/test_adoption.py passes with the next."""


@dataclass(eq=False, slots=True)
class StagingMapping:
    """A mapping in criu that holds staged pages of the process `owner`. Its addresses are given as the job
    sees them.
    """

    owner: int
    flags: int
    advice: int
    """MADV_HUGEPAGE, MADV_NOHUGEPAGE or 0. Like `flags`, it is inherited by the mappings that are moved out
    of this one.
    """
    start: int
    end: int
    claimed: list[tuple[int, int]] = field(default_factory=list)
    """(start, end) of the owner's mappings whose pages go here. The rest is room for them to grow."""
    shift: int = 0
    """What to add to an address to find its page in criu."""
    written: RangeAccumulator = field(default_factory=RangeAccumulator)
    lent: dict[int, Ranges] = field(default_factory=dict)
    """The pages that other processes share with the owner, by their pids."""


def advice_of(vma: Any) -> int:
    return next((a for a in (mmap.MADV_HUGEPAGE, mmap.MADV_NOHUGEPAGE) if vma.madv >> a & 1), 0)


def bounds(vmas: list[Any]) -> tuple[Addresses, Addresses]:
    return np.array([v.start for v in vmas], np.int64), np.array([v.end for v in vmas], np.int64)


def remappable(folder: Path, pid: int, mm: Any) -> list[Any]:
    """Return the entries of an mm image that are plain anonymous memory into which criu puts
    nothing itself.
    """
    return plain_anonymous(mm, images.pagemap(folder, pid)[1:])


def plain_anonymous(mm: Any, pages: list[Any]) -> list[Any]:
    """Return the :func:`remappable` entries of an mm image, given the pagemap entries that criu restores."""
    found = [
        v
        for v in mm.vmas
        if v.status & ~(_VMA_HEAP | _VMA_NOT_ACCOUNTABLE) == _VMA_REGULAR | images.VMA_ANON_PRIVATE
        and v.flags & ~_MAP_NORESERVE == images.MAP_PRIVATE | images.MAP_ANONYMOUS
        and v.prot == mmap.PROT_READ | mmap.PROT_WRITE
    ]
    guards = [(v.start, v.end - v.start) for v in mm.vmas if v.status & images.VMA_GUARD]
    taken = Ranges.of([*map(run_of, pages), *guards]).bytes_in(*bounds(found))
    return [v for v, size in zip(found, taken.tolist(), strict=True) if not size]


def why_unavailable(criu: Criu) -> str:
    """Return why this machine or criu can't have staging mappings; empty if it can. They take far more
    address space than memory.
    """
    if criu.version[:2] > _NEWEST_CRIU:
        return f"remapping is not tested with criu {criu.version_text}"
    if int(Path("/proc/sys/vm/overcommit_memory").read_text()) == _STRICT_OVERCOMMIT:
        return "vm.overcommit_memory is 2"
    for name in ("RLIMIT_AS", "RLIMIT_DATA", "RLIMIT_FSIZE"):
        if resource.getrlimit(getattr(resource, name))[0] != resource.RLIM_INFINITY:
            return f"{name} is set"
    return ""


def layout_for_tree(folder: Path) -> list[StagingMapping]:
    """Return the staging mappings for all processes of a skeleton."""
    found = []
    for pid, mm in images.memory_maps(folder).items():
        found += layout_for_process(
            pid, [(v.start, v.end, v.flags, advice_of(v)) for v in remappable(folder, pid, mm)]
        )
    return found


def layout_for_process(owner: int, mappings: list[tuple[int, int, int, int]]) -> list[StagingMapping]:
    """Return staging mappings that cover one process's (start, end, flags, advice). Similar neighbours share
    one, because they may yet merge.
    """
    # mmap and fork refuse a single mapping that exceeds the machine's memory (mm/util.c, __vm_enough_memory).
    largest = procfs.meminfo()["MemTotal"] * 3 // 4
    margin = largest // 16 & -huge_page_bytes()
    found = []
    latest: dict[tuple[int, int], StagingMapping] = {}
    for start, end, flags, advice in sorted(mappings):
        mapping = latest.get((flags, advice))
        if mapping is None or start > mapping.end or end + margin - mapping.start > largest:
            mapping = latest[flags, advice] = StagingMapping(
                owner, flags, advice, max(start - margin, 0), end
            )
            found.append(mapping)
        mapping.end = end + margin
        mapping.claimed.append((start, end))
    return found
