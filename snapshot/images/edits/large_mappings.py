"""Lets criu restore a mapping that has grown, piece by piece, larger than the machine's memory.

The kernel merges neighbouring mappings, and brk(2) and mremap(2) extend them. By default it refuses only a
single request for more than memory and swap together (mm/util.c, __vm_enough_memory). criu makes each mapping
with one request, so it would fail (checkpoint-restore/criu#1784). MAP_NORESERVE skips that check.
"""

from __future__ import annotations

import mmap
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs


def skip_reservation(folder: Path) -> None:
    """In criu's images, set MAP_NORESERVE on each private mapping that is too large to reserve here."""
    memory = procfs.meminfo()
    # Half, because the pages of a migration wait in mappings that are larger than the job's.
    largest = (memory["MemTotal"] + memory.get("SwapTotal", 0)) // 2
    for task in images.tasks(folder):
        if not images.has_memory(folder, task.ns_pid):
            continue
        starts = {vma.start for vma in images.vmas(folder, task.ns_pid) if _is_too_large(vma, largest)}
        if not starts:
            continue
        path = folder / f"mm-{task.ns_pid}.img"
        (mm,) = images.load(path, "mm", "mm_entry")
        for entry in images.mappings_of(mm):
            if entry.start in starts:
                entry.flags |= images.MAP_NORESERVE
        images.store(path, [mm])


def _is_too_large(vma: images.Vma, largest: int) -> bool:
    if vma.hugetlb:  # without a reservation of huge pages, the job would die of SIGBUS when they run out
        return False
    is_reserved = vma.is_stored and vma.prot & mmap.PROT_WRITE and not vma.flags & images.MAP_NORESERVE
    return bool(is_reserved) and vma.end - vma.start > largest
