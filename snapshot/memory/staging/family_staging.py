"""Restoring the pages that processes share after a fork: we write them once into the restoring criu's memory,
and the processes inherit them and move them into place with mremap(2).

Left to criu, these pages are written to a tmpfs, read into the parent, and read again and compared one by one
in every child. criu still restores that way the pages that can't be moved.

Such a group of processes is a *family*, and pages in criu's memory are *staged*. The snapshot stores a
family's pages as one stream, in address order and without gaps. In each member's pagemap image (criu's list
of its pages), the entries with the flag PE_PARENT are those that it shares (memory/family_images.py).

The restore creates a `StagedFamily`, starts criu with its `staging_mappings`, and sets its `staging`. It then
writes the stream to its `destinations`, and calls `share_with_members`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory.family_images import FOLDER, PE_PARENT, run_of
from cw_snapshot.snapshot.memory.ranges import Ranges
from cw_snapshot.snapshot.memory.staging import mappings
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.memory.staging.remap_plan import direct_fork_parents

LEAST_BYTES = 16 << 20
"""The fewest bytes that forked processes must share for us to restore those pages by mremap(2). criu restores
fewer from its images in less time than that takes to set up.
"""


def is_worth_staging(stream: str, size: int) -> bool:
    return stream.startswith(f"{FOLDER}/pages-") and size >= LEAST_BYTES


class _FamilyMember(NamedTuple):
    remapped: Ranges
    """The shared pages that this process takes over from criu's memory."""
    left: Ranges
    """The shared pages that can't be moved, which criu restores from its images."""
    head: Any
    """The header of this process's pagemap image."""
    own: list[Any]
    """That image's entries for the pages that the process does not share."""


def _divide_pages(folder: Path, pid: int, mm: Any, *, inherits: bool) -> tuple[_FamilyMember, list[Any]]:
    """Return which of a member's shared pages can be staged, and the mappings that hold those. They must be
    plain anonymous ones, in a process that `inherits` criu's memory.
    """
    head, *entries = images.pagemap(folder, pid)
    shared = Ranges.of([run_of(entry) for entry in entries if entry.flags & PE_PARENT])
    own_entries = [entry for entry in entries if not entry.flags & PE_PARENT]
    vmas = mappings.plain_anonymous(mm, own_entries) if inherits else []
    shared_sizes = shared.bytes_in(*mappings.bounds(vmas))
    vmas = [vma for vma, size in zip(vmas, shared_sizes, strict=True) if size]
    mapped = Ranges.between(*mappings.bounds(vmas))
    return _FamilyMember(shared & mapped, shared - mapped, head, own_entries), vmas


class StagedFamily:
    """Receives a family's stream, and stages its pages. Those that can't be staged go to an image file.

    :param folder: criu's images.
    :param stream: the stream's name.
    :param file: that image file.
    """

    def __init__(self, folder: Path, stream: str, file: Destination) -> None:
        self._folder = folder
        self._file = file
        self._owner = 0
        """The pid under which `PageStaging` files these pages; negative, so that no process has it."""
        self._addresses = Ranges()
        """The addresses of all pages in the family's stream."""
        self._members: dict[int, _FamilyMember] = {}
        self.staging: PageStaging | None = None
        """If None, all pages go to the image file."""
        inheriting_pids = direct_fork_parents(images.tasks(folder))
        staged_vmas = []
        # Find the family's members: the processes whose image in the folder of families names our stream.
        for pid, mm in images.memory_maps(folder).items():
            path = folder / FOLDER / f"pagemap-{pid}.img"
            if not path.exists():
                continue
            root = images.head(path, "pagemap", "pagemap_head").pages_id
            if stream != f"{FOLDER}/pages-{root}.img":
                continue
            if not self._members:  # the family's pagemap image is the same for all members
                self._owner = -root
                _, *family_entries = images.pagemap(folder / FOLDER, pid)
                self._addresses = Ranges.of([run_of(entry) for entry in family_entries])

            self._members[pid], vmas = _divide_pages(folder, pid, mm, inherits=pid in inheriting_pids)
            staged_vmas += vmas
        self.staging_mappings = self._lay_out(staged_vmas)
        self._staged = Ranges.union([member.remapped for member in self._members.values()])
        self._in_image_file = Ranges.union([member.left for member in self._members.values()])
        if (self._staged | self._in_image_file) - self._addresses:
            raise images.ImageDamagedError(
                path=folder / FOLDER, why="the image lacks pages that forked processes share"
            )

    def _lay_out(self, vmas: list[Any]) -> list[mappings.StagingMapping]:
        """Return the staging mappings for the family's pages within the job's mappings `vmas`.

        They do not ask for huge pages. A single 4 KiB page that stays shared would keep its whole huge page
        allocated, even after every process has made its own copy of the rest.
        """
        spans = []
        claimed = Ranges()
        for flags in sorted({vma.flags for vma in vmas}):
            mapped = Ranges.between(*mappings.bounds([vma for vma in vmas if vma.flags == flags]))
            spans += [(start, end, flags, 0) for start, end in mapped - claimed]
            claimed |= mapped
        return mappings.layout_for_process(self._owner, spans)

    def _spans(self, wanted: Ranges, shift: int | None) -> NDArray[np.uint64]:
        """Return where the pages at the `wanted` addresses lie in the stored stream, which holds the family's
        pages without gaps, in address order. Their targets are their addresses plus `shift`, or with None
        their offsets in the stream.
        """
        offsets = self._addresses.bytes_in(np.zeros_like(wanted.starts), wanted.starts)
        return spans_of(
            offsets, wanted.ends - wanted.starts, offsets if shift is None else wanted.starts + shift
        )

    def _addresses_of(self, runs: RunArray) -> Ranges:
        """Return the addresses of the pages in these runs of the stored stream."""
        starts, sizes = runs.astype(np.int64).T
        ends = np.cumsum(self._addresses.ends - self._addresses.starts)
        if len(runs) and starts[-1] + sizes[-1] > self._addresses.bytes:
            raise images.ImageDamagedError(path=self._folder / FOLDER, why="the image lists too few pages")
        # `ends` says where each address range ends in the stream. Within a range, address = offset + shift.
        shifts = self._addresses.ends - ends
        last_offsets = starts + sizes - 1
        first = starts + shifts[ends.searchsorted(starts, "right")]
        last = last_offsets + shifts[ends.searchsorted(last_offsets, "right")]
        return Ranges.between(first, last + 1) & self._addresses

    def destinations(self, data: RunArray) -> list[Destination]:
        """Return where to write the (offset, bytes) ranges `data` of the stream: criu's memory, or a file."""
        if self.staging is None or not self._members:
            return [self._file]
        destinations = [Destination(self._spans(self._in_image_file, None), fd=self._file.fd)]
        staged = self._staged & self._addresses_of(data)
        for mapping in self.staging_mappings:
            pages = staged & Ranges.of([(start, end - start) for start, end in mapping.claimed])
            destinations.append(self.staging.destination(mapping, pages, self._spans(pages, mapping.shift)))
        return destinations

    def zero(self, runs: RunArray) -> None:
        """Do nothing: the pages go to new mappings in criu or to a new image file, and both read as zeros."""

    def share_with_members(self) -> None:
        """Once all pages are staged, record which of them each member inherits. They are removed from its
        pagemap image, so that criu does not restore them a second time.
        """
        if self.staging is None:
            return
        written = Ranges.union([mapping.written.all() for mapping in self.staging_mappings])
        for pid, (remapped, left_to_criu, head, own_entries) in self._members.items():
            self.staging.share(pid, self._owner, [(start, end - start) for start, end in remapped & written])
            entries = own_entries + [
                family_images.pagemap_entry(start, end - start, PE_PARENT) for start, end in left_to_criu
            ]
            images.store(
                self._folder / f"pagemap-{pid}.img", [head, *sorted(entries, key=lambda entry: entry.vaddr)]
            )
