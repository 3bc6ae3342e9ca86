"""Writing a process's memory into criu's images, so that plain criu can restore it.

A take leaves private pages out of criu's images, and our restore writes them itself. Here they are put where
criu looks for them: `pages-ID.img` has the bytes of all pages that `pagemap-PID.img` lists as present, in the
order of that list (criu/pagemap.c).

The images hold pages of zeros only where a mapped file's content would otherwise show.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import Vma
from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.family_images import PE_PRESENT, pagemap_entry, run_of
from cw_snapshot.snapshot.memory.ranges import Ranges


class PagesImage:
    """Writes a process's memory pages into criu's `pages-ID.img`. It accepts them in any order.

    :param runs: the spans of consecutive pages that it accepts, ascending.
    :param offsets: where in the file each span begins.
    """

    def __init__(self, path: Path, runs: Runs, offsets: Sequence[int]) -> None:
        self._spans = spans_of([start for start, _ in runs], [size for _, size in runs], offsets)
        self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)

    def destinations(self, data: RunArray) -> list[Destination]:
        return [Destination(self._spans, fd=self._fd)]

    def zero(self, runs: RunArray) -> None:
        """Do nothing: criu's pages file starts out zeroed, and has no place at all for zero pages of
        anonymous memory.
        """

    def close(self) -> None:
        os.close(self._fd)


class _PagemapRun(NamedTuple):
    """An entry of criu's pagemap image, and how many bytes it has in the pages image."""

    entry: Any
    size: int
    content: bytes | None
    """The bytes that criu has dumped; None for the pages that we add."""


def add_memory(folder: Path, ns_pid: int, data: Runs, zeros: Runs) -> PagesImage:
    """Add a process's private pages to its `pagemap-PID.img`, and make room for their content in its
    `pages-ID.img`.

    :param data, zeros: the spans of its pages that have content, and that are all zeros, ascending.
    :returns: the writer that puts the content of the `data` pages into that room.
    """
    stored = joined([*data, *written_zeros(images.vmas(folder, ns_pid), zeros)])
    private_runs = [(start, end - start) for start, end in Ranges.of(stored).widened(PAGE_SIZE)]
    pagemap_path = folder / f"pagemap-{ns_pid}.img"
    head, *entries = images.load(pagemap_path, "pagemap", "pagemap_entry", head="pagemap_head")
    path = folder / f"pages-{head.pages_id}.img"

    # criu has dumped only a few pages, of the kernel's own mappings. Ours are sorted in between.
    dumped_pages = path.read_bytes() if path.exists() else b""
    runs = []
    position = 0
    for entry in entries:
        size = 0
        if entry.flags & PE_PRESENT:
            _, size = run_of(entry)
        runs.append(_PagemapRun(entry, size, dumped_pages[position : position + size]))
        position += size
    runs += [_PagemapRun(pagemap_entry(start, size, PE_PRESENT), size, None) for start, size in private_runs]
    runs.sort(key=lambda run: run.entry.vaddr)
    offsets = [0, *accumulate(run.size for run in runs)]
    images.store(pagemap_path, [head, *(run.entry for run in runs)])

    private_offsets = []
    with path.open("wb") as file:
        path.chmod(0o600)
        file.truncate(offsets[-1])
        for run, offset in zip(runs, offsets, strict=False):
            if run.content is None:
                private_offsets.append(offset)
            elif run.content:
                file.seek(offset)
                file.write(run.content)
    return PagesImage(path, private_runs, private_offsets)


def written_zeros(mappings: Sequence[Vma], zeros: Runs) -> Runs:
    """Return those spans of all-zero pages that criu's images must contain: the ones in private file
    mappings, where a page that is left out would be restored with the file's content. Both arguments are
    sorted by address.
    """
    needed_zeros = []
    index = 0
    for start, size in zeros:
        while index < len(mappings) and mappings[index].start < start + size:
            vma = mappings[index]
            begin = max(start, vma.start)
            end = min(start + size, vma.end)
            if begin < end and not vma.anonymous:
                needed_zeros.append((begin, end - begin))
            if vma.end > start + size:  # the next zeros may be in it too
                break
            index += 1
    return needed_zeros


def joined(runs: Runs) -> Runs:
    """Sort spans of consecutive pages, and merge adjacent ones."""
    merged: list[tuple[int, int]] = []
    for start, size in sorted(runs):
        if merged:
            last_start, last_size = merged[-1]
            if last_start + last_size == start:
                merged[-1] = (last_start, last_size + size)
                continue
        merged.append((start, size))
    return merged
