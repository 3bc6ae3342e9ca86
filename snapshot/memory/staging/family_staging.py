"""Restoring the pages that forked processes share (a fork family) by staging and remapping them.

Left to criu, a family's pages are written to a tmpfs, read into the parent, and read again and compared one
by one in every child. Staged, they are written once. criu still restores what can't be remapped.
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
"""criu restores smaller families in less time than it takes to set up a staging."""


def is_worth_staging(stream: str, size: int) -> bool:
    return stream.startswith(f"{FOLDER}/pages-") and size >= LEAST_BYTES


class _FamilyMember(NamedTuple):
    remapped: Ranges
    left: Ranges
    """The member's shared pages that criu has to restore itself."""
    head: Any
    own: list[Any]
    """The entries of the member's pagemap image that are not shared pages."""


class StagedFamily:
    """A page sink that stages the shared pages of one fork family. `stream` names the family, whose images
    are in `folder`.

    :param to_file: writes to the family's pages image.
    """

    def __init__(self, folder: Path, stream: str, to_file: Callable[[Sequence[Piece]], None]) -> None:
        self._folder = folder
        self._to_file = to_file
        self._owner = 0
        """The family's key in the staging. It is negative, so that it is no process's pid."""
        self._addresses = Ranges()
        self._members: dict[int, _FamilyMember] = {}
        self.staging: PageStaging | None = None
        """Where pages are staged. If None, criu restores all of them from the images."""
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
        """Return staging mappings for `vmas`. They get no huge pages: a single shared page would keep one
        alive beside every member's own pages.
        """
        spans, claimed = [], Ranges()
        for flags in sorted({vma.flags for vma in vmas}):
            mapped = Ranges.between(*mappings.bounds([vma for vma in vmas if vma.flags == flags]))
            spans += [(start, end, flags, 0) for start, end in mapped - claimed]
            claimed |= mapped
        return mappings.layout_for_process(self._owner, spans)

    def _index(self, wanted: Ranges) -> _StreamIndex:
        """Find pages in the stream, which has all of the family's in ascending order."""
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
        """Do nothing: staging mappings and new files are zero already."""

    def share_with_members(self) -> None:
        """After the last write, give the members their staged pages and take these out of their pagemaps."""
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
    """Runs of pages: where each starts and ends in a stream, and its address."""

    starts: list[int]
    ends: list[int]
    addresses: list[int]

    def select(self, pieces: Sequence[Piece]) -> Iterator[tuple[int, int, memoryview]]:
        """Yield (offset, address, bytes) for the parts of `pieces` that lie in the runs."""
        for offset, data in pieces:
            for run in range(bisect_right(self.ends, offset), bisect_left(self.starts, offset + len(data))):
                first = max(offset, self.starts[run])
                part = memoryview(data)[first - offset : self.ends[run] - offset]
                yield first, self.addresses[run] + first - self.starts[run], part
