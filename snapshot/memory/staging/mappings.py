"""Laying out staging mappings: anonymous mappings in a restoring criu that each hold the pages of one address
range of a job's process, until that process is forked and moves them into place with mremap(2).

A staging mapping has margins, so a mapping of the job that has grown or merged is still one piece of it. It
has the job's MAP_NORESERVE, huge page advice and alignment.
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

_VMA_REGULAR = 1
_VMA_HEAP = 1 << 5
_VMA_NOT_ACCOUNTABLE = 1 << 18
"""Bits of a mapping's `status` field in criu's images (criu/include/image.h)."""
_STRICT_OVERCOMMIT = 2
_NEWEST_CRIU = (4, 2)
"""The newest criu version with which we restore pages by mremap(2) instead of copying them, which relies on
criu's internals. Raise it when tests/root/test_adoption.py passes with the next version.
"""


@dataclass(eq=False, slots=True)
class StagingMapping:
    """An anonymous mapping in the restoring criu that holds pages of the job's process `owner`, until that
    process is forked and moves them into place with mremap(2). `start` and `end` are addresses in that
    process, not in criu.
    """

    owner: int
    flags: int
    advice: int
    """The madvise(2) setting of this mapping in criu: MADV_HUGEPAGE, MADV_NOHUGEPAGE or 0. Like its mmap
    flags, it stays with the parts that restored processes take over by mremap(2).
    """
    start: int
    end: int
    claimed: list[tuple[int, int]] = field(default_factory=list)
    """The (start, end) of the job's mappings whose pages we write into this mapping in the restoring criu.
    The mapping in criu is larger than they are, because a migrating job still runs and may extend them.
    """
    shift: int = 0
    """What to add to an address in the job's process to get the address in the restoring criu at which that
    page is held.
    """
    written: RangeAccumulator = field(default_factory=RangeAccumulator)
    """The addresses, in the job's process, of the pages that have been written here."""
    lent: dict[int, Ranges] = field(default_factory=dict)
    """For each other process that shares some of these pages with `owner` after a fork, by pid, the addresses
    of those pages. It inherits them too.
    """


def advice_of(vma: Any) -> int:
    """Return the huge page advice of a mapping in criu's images, or 0 if it has none."""
    for advice in (mmap.MADV_HUGEPAGE, mmap.MADV_NOHUGEPAGE):
        if vma.madv & (1 << advice):
            return advice
    return 0


def bounds(vmas: list[Any]) -> tuple[Addresses, Addresses]:
    return np.array([vma.start for vma in vmas], np.int64), np.array([vma.end for vma in vmas], np.int64)


def remappable(folder: Path, pid: int, mm: Any) -> list[Any]:
    """Return the mappings of a process's mm image (criu's list of its mappings) that we can restore by
    mremap(2): private, anonymous, read-write ones into which criu itself puts no pages or guard regions.
    """
    _, *pages = images.pagemap(folder, pid)
    return plain_anonymous(mm, pages)


def _is_plain_anonymous(vma: Any) -> bool:
    status = vma.status & ~(_VMA_HEAP | _VMA_NOT_ACCOUNTABLE)
    if status != (_VMA_REGULAR | images.VMA_ANON_PRIVATE):
        return False
    flags = vma.flags & ~images.MAP_NORESERVE
    if flags != (images.MAP_PRIVATE | images.MAP_ANONYMOUS):
        return False
    return bool(vma.prot == (mmap.PROT_READ | mmap.PROT_WRITE))


def plain_anonymous(mm: Any, pages: list[Any]) -> list[Any]:
    """Return the private, anonymous, read-write mappings of criu's image `mm` that contain no guard region
    and none of `pages`, the pagemap entries that criu restores itself.
    """
    candidates = [vma for vma in mm.vmas if _is_plain_anonymous(vma)]
    guards = [(vma.start, vma.end - vma.start) for vma in mm.vmas if vma.status & images.VMA_GUARD]
    occupied_bytes = Ranges.of([*map(run_of, pages), *guards]).bytes_in(*bounds(candidates))
    return [vma for vma, size in zip(candidates, occupied_bytes.tolist(), strict=True) if not size]


def why_unavailable(criu: Criu) -> str:
    """Return why a restore on this machine can't use the fast method of writing pages into criu's memory and
    moving them into the job's processes with mremap(2); empty if it can. The method needs a criu version that
    we have tested, and the freedom to map far more address space than there is memory.
    """
    if criu.version[:2] > _NEWEST_CRIU:
        return f"moving pages into place with mremap is not tested with criu {criu.version_text}"
    if int(Path("/proc/sys/vm/overcommit_memory").read_text()) == _STRICT_OVERCOMMIT:
        return "vm.overcommit_memory is 2"
    for name in ("RLIMIT_AS", "RLIMIT_DATA", "RLIMIT_FSIZE"):
        soft_limit, _ = resource.getrlimit(getattr(resource, name))
        if soft_limit != resource.RLIM_INFINITY:
            return f"{name} is set"
    return ""


def layout_for_tree(folder: Path) -> list[StagingMapping]:
    """Return the mappings that a restoring criu must create to hold the anonymous pages of every process in
    the images in `folder`, until it forks these processes.
    """
    layout = []
    for pid, mm in images.memory_maps(folder).items():
        layout += layout_for_process(
            pid, [(vma.start, vma.end, vma.flags, advice_of(vma)) for vma in remappable(folder, pid, mm)]
        )
    return layout


def layout_for_process(owner: int, mappings: list[tuple[int, int, int, int]]) -> list[StagingMapping]:
    """Return the mappings that a restoring criu must create to hold the pages of the process `owner`.

    :param mappings: that process's mappings, as (start, end, mmap flags, madvise setting). Neighbours with
        the same flags and setting get one mapping in criu, because the running job may yet merge them.
    """
    # mmap and fork refuse a single mapping that exceeds the machine's memory (mm/util.c, __vm_enough_memory).
    largest = procfs.meminfo()["MemTotal"] * 3 // 4
    margin = (largest // 16) & -huge_page_bytes()  # rounded down to whole huge pages

    def can_extend(mapping: StagingMapping, start: int, end: int) -> bool:
        return start <= mapping.end and end + margin - mapping.start <= largest

    layout = []
    latest: dict[tuple[int, int], StagingMapping] = {}
    for start, end, flags, advice in sorted(mappings):
        mapping = latest.get((flags, advice))
        if mapping is None or not can_extend(mapping, start, end):
            mapping = StagingMapping(owner, flags, advice, max(start - margin, 0), end)
            latest[flags, advice] = mapping
            layout.append(mapping)
        mapping.end = end + margin
        mapping.claimed.append((start, end))
    return layout
