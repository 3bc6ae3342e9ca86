"""Windows: mappings in a restoring criu that each mirror a stretch of one process's addresses."""

from __future__ import annotations

import mmap
import resource
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.adoption_table import huge_page_bytes
from cw_snapshot.snapshot.memory.family_images import run_of
from cw_snapshot.snapshot.memory.ranges import Addresses, Growing, Ranges

_MAP_NORESERVE = 0x4000
_VMA_REGULAR, _VMA_HEAP, _VMA_NOT_ACCOUNTABLE = 1, 1 << 5, 1 << 18
"""criu/include/image.h."""
_STRICT_OVERCOMMIT = 2


@dataclass(eq=False, slots=True)
class Window:
    """All addresses are the job's."""

    owner: int
    flags: int
    advice: int
    """About huge pages, or 0. Like `flags`, it stays with the mappings that are cut from the window."""
    start: int
    end: int
    claimed: list[tuple[int, int]] = field(default_factory=list)
    """(start, end) of the owner's mappings whose pages go here. The rest is room for them to grow."""
    shift: int = 0
    """What to add to an address to find its page in criu."""
    written: Growing = field(default_factory=Growing)
    lent: dict[int, Ranges] = field(default_factory=dict)
    """The pages that other processes have, too."""


def advice_of(vma: Any) -> int:
    return next((a for a in (mmap.MADV_HUGEPAGE, mmap.MADV_NOHUGEPAGE) if vma.madv >> a & 1), 0)


def bounds(vmas: list[Any]) -> tuple[Addresses, Addresses]:
    return np.array([v.start for v in vmas], np.int64), np.array([v.end for v in vmas], np.int64)


def adoptable(folder: Path, pid: int, mm: Any) -> list[Any]:
    """The entries of an mm image that are plain anonymous memory into which criu puts nothing itself."""
    plain = [
        v
        for v in mm.vmas
        if v.status & ~(_VMA_HEAP | _VMA_NOT_ACCOUNTABLE) == _VMA_REGULAR | images.VMA_ANON_PRIVATE
        and v.flags & ~_MAP_NORESERVE == images.MAP_PRIVATE | images.MAP_ANONYMOUS
        and v.prot == mmap.PROT_READ | mmap.PROT_WRITE
    ]
    _, *pages = images.load(folder / f"pagemap-{pid}.img", "pagemap", "pagemap_entry", head="pagemap_head")
    guards = [(v.start, v.end - v.start) for v in mm.vmas if v.status & images.VMA_GUARD]
    taken = Ranges.of([*map(run_of, pages), *guards]).bytes_in(*bounds(plain))
    return [v for v, size in zip(plain, taken.tolist(), strict=True) if not size]


def obstacle() -> str:
    """What forbids windows here, if anything. They take far more address space than memory."""
    if int(Path("/proc/sys/vm/overcommit_memory").read_text()) == _STRICT_OVERCOMMIT:
        return "vm.overcommit_memory is 2"
    for name in ("RLIMIT_AS", "RLIMIT_DATA"):
        if resource.getrlimit(getattr(resource, name))[0] != resource.RLIM_INFINITY:
            return f"{name} is set"
    return ""


def lay_out(folder: Path) -> list[Window]:
    """Windows for a skeleton. Similar mappings near each other share one, because they may yet merge."""
    # mmap and fork refuse a single mapping that exceeds the machine's memory (mm/util.c, __vm_enough_memory).
    largest = procfs.meminfo()["MemTotal"] * 3 // 4
    margin = largest // 16 & -huge_page_bytes()
    found = []
    for pid, mm in images.memory_maps(folder).items():
        latest: dict[tuple[int, int], Window] = {}
        for vma in adoptable(folder, pid, mm):
            kind = vma.flags, advice_of(vma)
            window = latest.get(kind)
            if window is None or vma.start > window.end or vma.end + margin - window.start > largest:
                window = latest[kind] = Window(pid, *kind, start=max(vma.start - margin, 0), end=0)
                found.append(window)
            window.end = vma.end + margin
            window.claimed.append((vma.start, vma.end))
    return found
