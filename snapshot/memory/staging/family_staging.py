"""Restoring the pages that processes share after a fork: we write them once into the restoring criu's memory,
and the processes inherit them and move them into place with mremap(2).

Left to criu, these pages are written to a tmpfs, read into the parent, and read again and compared one by one
in every child. criu still restores that way the pages that can't be moved.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.vm_io import Piece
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
    left: Ranges
    """The pages that this process shares with others after a fork and that we can't move into it with
    mremap(2), so that criu has to restore them from its images.
    """
    head: Any
    own: list[Any]
    """The entries of this process's pagemap image (criu's list of its pages) that describe its own pages, as
    opposed to pages that it shares with other processes after a fork.
    """


class StagedFamily:
    """Receives, during a restore, the pages that a group of processes share after a fork, and writes them
    into the restoring criu's memory for the processes to inherit. Pages that can't be restored that way go to
    an image file.

    :param folder: criu's images.
    :param stream: the name under which the snapshot stores these pages.
    :param to_file: writes to the image file of the shared pages.
    """

    def __init__(self, folder: Path, stream: str, to_file: Callable[[Sequence[Piece]], None]) -> None:
        self._folder = folder
        self._to_file = to_file
        self._owner = 0
        """A stand-in pid for the pages that a group of processes share after a fork: `PageStaging`, which
        holds arriving pages during a restore, files them by pid. It is negative, so that no real process has
        it.
        """
        self._addresses = Ranges()
        self._members: dict[int, _FamilyMember] = {}
        self.staging: PageStaging | None = None
        """The object that writes the pages which processes share after a fork into the restoring criu's
        memory, for the restored processes to inherit. If None, they all go to an image file, and criu
        restores them from there.
        """
        reachable, spans = direct_fork_parents(images.tasks(folder)), []
        for pid, mm in images.memory_maps(folder).items():
            if not (path := folder / FOLDER / f"pagemap-{pid}.img").exists():
                continue
            root = images.head(path, "pagemap", "pagemap_head").pages_id
            if stream != f"{FOLDER}/pages-{root}.img":
                continue
            if not self._members:
                self._owner = -root
                self._addresses = Ranges.of(
                    [run_of(entry) for entry in images.pagemap(folder / FOLDER, pid)[1:]]
                )
            head, *entries = images.pagemap(folder, pid)
            shared = Ranges.of([run_of(entry) for entry in entries if entry.flags & PE_PARENT])
            own = [entry for entry in entries if not entry.flags & PE_PARENT]
            vmas = mappings.plain_anonymous(mm, own) if pid in reachable else []
            vmas = [v for v, size in zip(vmas, shared.bytes_in(*mappings.bounds(vmas)), strict=True) if size]
            mapped = Ranges.between(*mappings.bounds(vmas))
            self._members[pid] = _FamilyMember(shared & mapped, shared - mapped, head, own)
            spans += vmas
        self.staging_mappings = self._lay_out(spans)
        self._staged = self._index(Ranges.union([m.remapped for m in self._members.values()]))
        self._filed = self._index(Ranges.union([m.left for m in self._members.values()]))

    def _lay_out(self, vmas: list[Any]) -> list[mappings.StagingMapping]:
        """Return the mappings that the restoring criu must create in itself to hold the pages that the job's
        processes share after a fork, within the job's mappings `vmas`.

        These mappings do not ask for huge pages. A single 4 KiB page that stays shared would keep its whole
        huge page allocated, even after every process has made its own copy of the rest.
        """
        spans, claimed = [], Ranges()
        for flags in sorted({vma.flags for vma in vmas}):
            mapped = Ranges.between(*mappings.bounds([vma for vma in vmas if vma.flags == flags]))
            spans += [(start, end, flags, 0) for start, end in mapped - claimed]
            claimed |= mapped
        return mappings.layout_for_process(self._owner, spans)

    def _index(self, wanted: Ranges) -> _StreamIndex:
        """Return a table of where the pages at the `wanted` addresses lie in the snapshot's file of the pages
        that a group of processes share after a fork. That file holds them without gaps, in address order.
        """
        if wanted - self._addresses:
            raise images.ImageDamagedError(path=self._folder / FOLDER, why="it lacks pages of a member")
        offsets = self._addresses.bytes_in(np.zeros_like(wanted.starts), wanted.starts)
        return _StreamIndex(
            offsets.tolist(), (offsets + wanted.ends - wanted.starts).tolist(), wanted.starts.tolist()
        )

    def write(self, pieces: Sequence[Piece]) -> None:
        if self.staging is None:
            self._to_file(pieces)
            return
        if filed := [(offset, data) for offset, _, data in self._filed.select(pieces)]:
            self._to_file(filed)
        staged = [(address, data) for _, address, data in self._staged.select(pieces)]
        self.staging.write(self._owner, staged)

    def zero(self, start: int, nbytes: int) -> None:
        """Do nothing when a restore reports a range of zeros among the pages that processes share after a
        fork. Such pages go to new mappings in criu or to a new image file, and both read as zeros already.
        """

    def share_with_members(self) -> None:
        """Once all pages that a group of processes share after a fork are in the restoring criu's memory,
        record which of them each process is to inherit from there. They are removed from that process's
        pagemap image, so that criu does not restore them a second time.
        """
        if self.staging is None:
            return
        written = Ranges.union([mapping.written.all() for mapping in self.staging_mappings])
        for pid, (remapped, left, head, own) in self._members.items():
            self.staging.share(pid, self._owner, [(start, end - start) for start, end in remapped & written])
            entries = own + [
                family_images.pagemap_entry(start, end - start, PE_PARENT) for start, end in left
            ]
            images.store(self._folder / f"pagemap-{pid}.img", [head, *sorted(entries, key=lambda e: e.vaddr)])


@dataclass(frozen=True, slots=True)
class _StreamIndex:
    """A table that translates offsets in a snapshot's stored page data to memory addresses: for each run of
    consecutive pages, its start and end offset, and its address.
    """

    starts: list[int]
    ends: list[int]
    addresses: list[int]

    def select(self, pieces: Sequence[Piece]) -> Iterator[tuple[int, int, memoryview]]:
        """Yield (offset, memory address, data) for the parts of `pieces` that this table covers. Each piece
        is an offset in the stored page data, and the bytes there.
        """
        for offset, data in pieces:
            for run in range(bisect_right(self.ends, offset), bisect_left(self.starts, offset + len(data))):
                first = max(offset, self.starts[run])
                part = memoryview(data)[first - offset : self.ends[run] - offset]
                yield first, self.addresses[run] + first - self.starts[run], part
