"""Storing the pages that processes share after a fork in criu's images, as if an earlier, incremental dump
held them.

The folder `family` beside the images holds one file of pages for each group of such processes, and for each
process a pagemap image that describes this file; the process's own pagemap names those of its pages that are
there (PE_PARENT, criu/include/pagemap.h). criu then restores them before it forks the children, and what a
child has in common with its parent stays shared (criu/mem.c, restore_priv_vma_content). criu finds the folder
by a link named `parent` (criu/include/image.h, CR_PARENT_LINK).

criu shares only between mappings that begin and end at the same addresses (criu/mem.c, check_cow_vmas). A
heap that one process has extended since the fork would not be shared, so we split each process's mappings
where those of the others end.
"""

from __future__ import annotations

import shutil
from bisect import bisect_right
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.pagemap import Runs, runs_of
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.snapshot.memory.families import ForkFamily
from cw_snapshot.snapshot.memory.page_file import MemoryUnreadableError

FOLDER = "family"
_LINK = "parent"
PE_PARENT = 1
PE_PRESENT = 4
_NR_PAGES = 2
"""The protobuf field number of a pagemap entry's page count, whose name differs between criu 4.1 and 4.2."""
_MOST_MAPPINGS = 30_000
"""The most mappings that a process may have after we split them to keep pages shared with its parent or
children: half of vm.max_map_count's default. If it would have more, none is split.
"""


def pages_name(family: ForkFamily) -> str:
    return f"pages-{family.root}.img"


def write(folder: Path, family: ForkFamily) -> None:
    """Write criu's pagemap images for the pages that a group of processes share after a fork, and make each
    process's own pagemap refer to them. The pages' content is not written.
    """
    (folder / FOLDER).mkdir(mode=0o700, exist_ok=True)
    present = [pagemap_entry(start, size, PE_PRESENT) for start, size in runs_of(family.addresses)]
    head = images.message("pagemap", "pagemap_head")(pages_id=family.root)
    _split_at_same_boundaries(folder, family)
    for member in family.members:
        own_pagemap = folder / f"pagemap-{member}.img"
        family_pagemap = folder / FOLDER / own_pagemap.name
        # The copy provides the image's magic numbers; store() replaces its entries.
        shutil.copyfile(own_pagemap, family_pagemap)
        family_pagemap.chmod(0o600)
        images.store(family_pagemap, [head, *present])
        own_head, *entries = images.load(own_pagemap, "pagemap", "pagemap_entry", head="pagemap_head")
        entries += [pagemap_entry(start, size, PE_PARENT) for start, size in family.runs(member)]
        images.store(own_pagemap, [own_head, *sorted(entries, key=lambda entry: entry.vaddr)])


def _split_at_same_boundaries(folder: Path, family: ForkFamily) -> None:
    """In criu's images, split the mappings in which forked processes share pages, so that they begin and end
    at the same addresses in all of them. Only then does criu restore the pages as shared.
    """
    memory_maps = {pid: images.load(folder / f"mm-{pid}.img", "mm", "mm_entry")[0] for pid in family.members}
    boundaries = []
    for mm in memory_maps.values():
        for vma in mm.vmas:
            if _may_split(vma, family):
                boundaries += [vma.start, vma.end]
    cuts = np.unique(boundaries)

    for pid, mm in memory_maps.items():
        parts = []
        for vma in mm.vmas:
            parts += _split_mapping(vma, cuts) if _may_split(vma, family) else [vma]
        if len(mm.vmas) < len(parts) <= _MOST_MAPPINGS:
            del mm.vmas[:]
            mm.vmas.extend(parts)
            images.store(folder / f"mm-{pid}.img", [mm])


def _may_split(vma: Any, family: ForkFamily) -> bool:
    """Return whether we may split this mapping in criu's images so that criu restores its pages as shared. It
    must hold pages that `family`, a group of processes, shares after a fork, and be private, and neither a
    stack nor hugetlbfs.
    """
    private = images.VMA_ANON_PRIVATE | images.VMA_FILE_PRIVATE
    indivisible = images.MAP_HUGETLB | images.MAP_GROWSDOWN
    if not vma.status & private or vma.flags & indivisible:
        return False
    first, last = np.searchsorted(family.addresses, np.array([vma.start, vma.end], np.uint64))
    return bool(first < last)


def _split_mapping(vma: Any, cuts: npt.NDArray[np.uint64]) -> list[Any]:
    inside = cuts[(cuts > vma.start) & (cuts < vma.end)].tolist()
    parts = []
    for start, end in pairwise([vma.start, *inside, vma.end]):
        part = type(vma)()
        part.CopyFrom(vma)
        part.start = start
        part.end = end
        if vma.status & images.VMA_FILE_PRIVATE:
            part.pgoff = vma.pgoff + start - vma.start
        parts.append(part)
    return parts


def link(folder: Path) -> None:
    """Create the symbolic link `parent` among criu's images, by which a restoring criu finds the folder of
    the pages that processes share after a fork.
    """
    if (folder / FOLDER).is_dir() and not (folder / _LINK).is_symlink():
        (folder / _LINK).symlink_to(FOLDER)


def pagemap_entry(start: int, size: int, flags: int) -> Any:
    entry = images.message("pagemap", "pagemap_entry")(vaddr=start, flags=flags)
    setattr(entry, entry.DESCRIPTOR.fields_by_number[_NR_PAGES].name, size // PAGE_SIZE)
    return entry


def run_of(entry: Any) -> tuple[int, int]:
    """Return the start address and the size in bytes of an entry in a pagemap image, criu's list of a
    process's pages. Both fields for the page count are read: criu 4.2 writes a new, wider one, and still
    accepts the old one.
    """
    return entry.vaddr, (entry.nr_pages or getattr(entry, "compat_nr_pages", 0)) * PAGE_SIZE


class FamilyPages:
    """Reads, for a take, the pages that a group of processes share after a fork: each once, in address order,
    as the content of one image file.

    :param readers: by the pid of a process, the pid of its shadow, from which pages are read.
    :param still_valid: called with each process that was read, after the last read; False if its shadow died.
    :param release: called with each such process when its shadow is no longer needed.
    """

    reads_in_any_order = True

    def __init__(
        self,
        family: ForkFamily,
        readers: dict[int, int],
        *,
        still_valid: Callable[[int], bool],
        release: Callable[[int], None],
    ) -> None:
        self._pieces = family.pieces()
        self._offsets = []
        self.size = 0
        for _, _, size in self._pieces:
            self._offsets.append(self.size)
            self.size += size
        origins = {origin for origin, _, _ in self._pieces}
        self._memory = {origin: ProcessMemory(readers[origin]) for origin in origins}
        self._still_valid = still_valid
        self._release = release

    def runs(self) -> Runs:
        return [(0, self.size)]

    def read_into(self, start: int, buffer: memoryview) -> None:
        done = 0
        while done < len(buffer):
            index = bisect_right(self._offsets, start + done) - 1
            origin, address, size = self._pieces[index]
            skip = start + done - self._offsets[index]
            count = min(size - skip, len(buffer) - done)
            memory = self._memory[origin]
            try:
                memory.read_into(address + skip, buffer[done : done + count])
            except OSError as error:
                raise MemoryUnreadableError(
                    pid=memory.pid, address=address + skip, why=error.strerror
                ) from error
            done += count

    def finish(self) -> None:
        valid = {origin: self._still_valid(origin) for origin in self._memory}
        for origin, memory in self._memory.items():
            memory.close()
            self._release(origin)
        for origin, is_valid in valid.items():
            if not is_valid:
                pid = self._memory[origin].pid
                raise MemoryUnreadableError(
                    pid=pid,
                    address=0,
                    why="the process's shadow (its copy-on-write fork) died during the read",
                )
