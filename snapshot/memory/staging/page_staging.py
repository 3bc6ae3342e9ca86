"""Holding the pages that arrive before criu has restored their processes (docs/internals/remapping.md).

Where a page goes depends on when it arrives:

    until seal()               anonymous pages go into criu's memory; its forks mremap(2) them into place
    until attach_processes()   criu forks, so nothing can be written to it
    until fill()               anonymous pages go straight into the restored processes

All other pages are buffered in our memory, and fill() writes them.

In criu, pages lie in *staging mappings*, each of which belongs to one process of the job, its `owner`
(mappings.py). A page that processes share after a fork lies there only once: share() *lends* it to the other
processes, the *borrowers*. A later write of that page ends the loan, as copy-on-write would.

A *piece* is a pair of an address and the bytes that belong there. A *sink* writes into a restored process.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from cw_snapshot._system.destinations import Destination
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.kernel.vm_io import Piece, ProcessMemory, UnwritableError
from cw_snapshot.snapshot.memory.pages import ProcessLayout, ProcessSink, private_ranges
from cw_snapshot.snapshot.memory.ranges import RangeAccumulator, Ranges
from cw_snapshot.snapshot.memory.staging import mappings, remap_plan
from cw_snapshot.snapshot.memory.staging.mappings import StagingMapping
from cw_snapshot.snapshot.memory.staging.page_buffer import BLOCK, PageBuffer
from cw_snapshot.snapshot.memory.staging.remap_table import RemapFailedError, RemapStep, RemapTable

_PageTarget = StagingMapping | ProcessSink | None
"""Where a page that arrives during a restore is written: into a mapping in criu, into the restored process,
or (None) into a buffer in our own memory.
"""


def _write_failure(_address: int, error: OSError) -> RemapFailedError:
    return RemapFailedError(why=f"criu's memory: {error.strerror}")


def _ranges_of(pieces: Sequence[Piece]) -> Ranges:
    return Ranges.of([(start, len(data)) for start, data in pieces])


@dataclass(slots=True)
class _StagedProcess:
    """Where the pages of one process go, and where those are that have arrived."""

    edges: list[int] = field(default_factory=list)
    targets: list[_PageTarget] = field(default_factory=lambda: [None])
    """`edges` cut the address space into ranges, and this has the target of each range."""
    buffer: PageBuffer = field(default_factory=PageBuffer)
    buffered: RangeAccumulator = field(default_factory=RangeAccumulator)
    """The addresses of the pages that wait in `buffer`."""
    remapped: Ranges = field(default_factory=Ranges)
    """The addresses of the pages that the process takes over from criu's memory."""
    direct: RangeAccumulator = field(default_factory=RangeAccumulator)
    """The addresses of the pages that were written straight into the restored process."""

    def route(self, spans: Sequence[tuple[int, int, _PageTarget]]) -> None:
        """Send future pages in these (start, end, target) spans to their targets, and buffer all others."""
        self.edges = []
        self.targets = [None]
        for start, end, target in sorted(spans, key=lambda span: span[0]):
            self.edges += start, end
            self.targets += target, None

    def buffer_all(self) -> None:
        self.route([])

    def split(self, pieces: Sequence[Piece]) -> dict[_PageTarget, list[Piece]]:
        """Cut the pieces at `edges`, and group the parts by where they go."""
        parts: dict[_PageTarget, list[Piece]] = defaultdict(list)
        for start, data in pieces:
            remaining = memoryview(data)
            while remaining:
                index = bisect_right(self.edges, start)
                size = self.edges[index] - start if index < len(self.edges) else len(remaining)
                parts[self.targets[index]].append((start, remaining[:size]))
                start = start + size
                remaining = remaining[size:]
        return parts


class PageStaging:
    """Receives the pages of one tree during its restore, even before its processes exist, and gets them into
    these processes: by mremap(2) out of criu's memory where possible, else by copying. Pids are those of the
    tree's namespace.

    :param wanted: the mappings that `criu` is to create in itself to hold the pages.
    """

    def __init__(self, wanted: list[StagingMapping], criu: Criu) -> None:
        self.obstacle = mappings.why_unavailable(criu)
        """Why pages have to be copied into the restored processes instead of moved there with mremap(2);
        empty if they can be moved.
        """
        self.adopted_bytes = 0
        """The bytes that the restored processes have taken over with mremap(2)."""
        self.poured_bytes = 0
        """The bytes that were copied into the restored processes."""
        self._mappings = [] if self.obstacle else wanted
        self._processes: dict[int, _StagedProcess] = defaultdict(_StagedProcess)
        self._borrowers: set[int] = set()
        """The processes to which a mapping has lent pages."""
        self._lock = threading.RLock()
        """Guards the records of where pages are. write() copies outside it, so that threads can overlap."""
        self._write_finished = threading.Condition()
        self._writers = 0
        """How many calls of write() are copying; guarded by `_write_finished`."""
        self._sealed = False
        self._closed = False
        self._sinks: Mapping[int, ProcessSink] = {}
        self._files = ExitStack()
        self.table = RemapTable()
        self._files.callback(self.table.close)
        # Ask our library in criu to create the staging mappings. attach() reads their addresses from the same
        # rows.
        for mapping in self._mappings:
            detail = mapping.flags | (mapping.advice << 32)
            size = mapping.end - mapping.start
            self.table.add(RemapStep.WINDOW, pid=0, source=mapping.start, target=0, size=size, detail=detail)
        self.table.publish()

    def attach(self, criu: int) -> None:
        """Start writing the job's pages, as they arrive, into the memory of the restoring criu with this pid.
        Call it once that criu has created the mappings that we asked it to make for those pages.
        """
        self._criu_writer = ProcessMemory(criu, writable=True)
        self._files.callback(self._criu_writer.close)
        self._criu_reader = ProcessMemory(criu)
        self._files.callback(self._criu_reader.close)
        requested = self._mappings
        self._mappings = []
        for index, mapping in enumerate(requested):
            address = self.table.target(index)
            if address:
                mapping.shift = address - mapping.start
                self._mappings.append(mapping)
            else:
                self.obstacle = f"criu could not map {mapping.end - mapping.start} bytes, or can't use clone3"

        spans_by_pid: dict[int, list[tuple[int, int, _PageTarget]]] = defaultdict(list)
        for mapping in self._mappings:
            spans_by_pid[mapping.owner] += [(start, end, mapping) for start, end in mapping.claimed]
        for pid, spans in spans_by_pid.items():
            self._processes[pid].route(spans)

    def write(self, ns_pid: int, pieces: Sequence[Piece]) -> None:
        """Accept whole pages of the process `ns_pid`, as (address, bytes), whether or not criu has restored
        it yet. Call it at any time before :meth:`fill`. Thread-safe; a later write of a page wins.

        :raises RemapFailedError: criu has died, or the restore is over.
        """
        with self._lock:
            self._raise_if_closed()
            process = self._processes[ns_pid]
            copy_calls = [
                self._record_write(ns_pid, target, part) for target, part in process.split(pieces).items()
            ]
            with self._write_finished:
                self._writers += 1
        try:
            for copy in copy_calls:
                copy()
        except UnwritableError as failed:
            raise _write_failure(failed.address, failed.error) from failed
        finally:
            with self._write_finished:
                self._writers -= 1
                self._write_finished.notify_all()

    def destination(self, mapping: StagingMapping, pages: Ranges, spans: NDArray[np.uint64]) -> Destination:
        """Record that `pages` of the mapping's owner are written to it, and return criu's memory as the
        destination with these `spans`. The caller writes them before it calls any other method but this one.
        """
        with self._lock:
            self._raise_if_closed()
            # A repository leaves out the zero parts of a larger page.
            mapping.written.add(pages.widened(PAGE_SIZE))
            return Destination(spans, self._criu_writer.pid, self._criu_writer.fd, failure=_write_failure)

    def _raise_if_closed(self) -> None:
        if self._closed:
            raise RemapFailedError(why="the restore has ended")

    def _record_write(self, pid: int, target: _PageTarget, pieces: list[Piece]) -> Callable[[], None]:
        """Record that these pages of a process go to `target` (criu's memory, the restored process or our
        buffer), and return a function that copies them there and needs no lock.
        """
        process = self._processes[pid]
        if self._mappings and pid in self._borrowers:
            self._end_loans(pid, _ranges_of(pieces))
        if isinstance(target, StagingMapping):
            return self._record_write_to_criu(target, pieces)
        if target is None:
            for start, data in pieces:
                process.buffered.add_range(start, start + len(data))
            return partial(process.buffer.write, pieces)
        for start, data in pieces:
            process.direct.add_range(start, start + len(data))
        return partial(target.write, pieces)

    def _record_write_to_criu(self, target: StagingMapping, pieces: list[Piece]) -> Callable[[], None]:
        if target.lent:
            self._copy_to_borrowers(target, _ranges_of(pieces))
        # Round out to whole pages: a repository leaves out the zero parts of a larger page.
        for start, data in pieces:
            target.written.add_range(start & -PAGE_SIZE, (start + len(data) + PAGE_SIZE - 1) & -PAGE_SIZE)
        return lambda: self._criu_writer.write([(start + target.shift, data) for start, data in pieces])

    def _copy_to_borrowers(self, mapping: StagingMapping, ranges: Ranges) -> None:
        """Before these pages are overwritten, give each borrower its own copy, which ends its loan."""
        for borrower, lent in list(mapping.lent.items()):
            for old_pages in self._read(mapping, lent & ranges):
                self.write(borrower, old_pages)

    def _end_loans(self, pid: int, ranges: Ranges) -> None:
        """End the loans of these pages to the process `pid`."""
        for mapping in self._mappings:
            if pid in mapping.lent:
                mapping.lent[pid] -= ranges

    def _read(self, mapping: StagingMapping, ranges: Ranges) -> Iterator[list[Piece]]:
        """Read pages back from criu's memory, in batches of about :data:`BLOCK` bytes."""
        batch: list[Piece] = []
        size = 0
        for start, end in ranges.split_at(BLOCK):
            data = memoryview(bytearray(end - start))
            try:
                self._criu_reader.read_into(start + mapping.shift, data)
            except OSError as error:
                raise RemapFailedError(why=f"criu's memory: {error.strerror}") from error
            batch.append((start, data))
            size = size + len(data)
            if size >= BLOCK:
                yield batch
                batch = []
                size = 0
        if batch:
            yield batch

    def _pages_in_criu(self, pid: int) -> dict[StagingMapping, Ranges]:
        """Return the addresses of a process's staged pages, by the staging mapping that holds them."""
        sources = {mapping: mapping.lent[pid] for mapping in self._mappings if pid in mapping.lent}
        borrowed = Ranges.union(list(sources.values()))
        sources |= {
            mapping: mapping.written.all() - borrowed for mapping in self._mappings if mapping.owner == pid
        }
        return {mapping: ranges for mapping, ranges in sources.items() if ranges}

    def share(self, ns_pid: int, parent: int, runs: Runs) -> None:
        """Give the process `ns_pid` what has arrived for `parent` in `runs`, which they shared after a fork.
        Staged pages are lent, and so stay shared; buffered ones are copied.
        """
        with self._lock:
            self._raise_if_closed()
            assert not self._sealed, "share() comes before seal()"
            child = self._processes[ns_pid]
            remaining = Ranges.of(runs)
            self._end_loans(ns_pid, remaining)
            for mapping, pages in self._pages_in_criu(parent).items():
                common = pages & remaining
                if common:
                    mapping.lent[ns_pid] = mapping.lent.get(ns_pid, Ranges()) | common
                    self._borrowers.add(ns_pid)
                    child.buffered = RangeAccumulator(child.buffered.all() - common)
                    remaining -= common
            self.write(ns_pid, self._processes[parent].buffer.pieces(remaining))

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """For the length of the block, keep other threads from writing pages. First waits for the writes that
        are under way.
        """
        with self._lock:
            with self._write_finished:
                self._write_finished.wait_for(lambda: not self._writers)
            yield

    def seal(self, folder: Path, layouts: Mapping[int, ProcessLayout]) -> None:
        """Stop writing the job's pages into the restoring criu's memory, and plan how the restored processes
        will move them into place with mremap(2). Pages that can't be moved are copied to a buffer in our own
        memory, to be written later. Call it right before asking criu to restore the images in `folder`.
        """
        with self._exclusive():
            self._sealed = True
            for process in self._processes.values():
                process.buffer_all()
            sources = {pid: self._pages_in_criu(pid) for pid in layouts}
            remapped = {}
            if self._mappings:
                remapped = remap_plan.plan_remap(folder, self.table, self._criu_writer.pid, layouts, sources)
            for pid, (layout, _) in layouts.items():
                moved = remapped.get(pid, Ranges())
                self._processes[pid].remapped = Ranges.union(list(sources[pid].values())) & moved
                self._copy_to_buffer(pid, sources[pid], private_ranges(layout) - moved)
            self._mappings = []

    def _copy_to_buffer(self, pid: int, staged: remap_plan.StagedPages, ranges: Ranges) -> None:
        """Fetch a process's staged pages in `ranges` back from criu. Call it after `buffer_all`."""
        for mapping, pages in staged.items():
            for pieces in self._read(mapping, pages & ranges):
                self.write(pid, pieces)

    def attach_processes(self, sinks: Mapping[int, ProcessSink]) -> None:
        """From now on, write arriving anonymous pages straight into the restored processes, which criu has
        created and keeps stopped.

        :raises RemapFailedError: a process failed to take over the pages that were held for it in criu's
            memory.
        """
        self.table.check(complete=True)
        with self._lock:
            self._sinks = sinks
            for pid, sink in sinks.items():
                # Not over a file: if such a page turned out to be unwanted, we could not undo it.
                anonymous = private_ranges([vma for vma in sink.mappings if vma.anonymous])
                self._processes[pid].route([(start, end, sink) for start, end in anonymous])

    def fill(self, runs: Mapping[int, Runs] | None) -> None:
        """Complete the restored processes' memory by writing the pages that wait in our buffer. Pages that a
        migration pre-copied, but that the job has freed since, are zeroed. Call it after the last
        :meth:`write`.

        :param runs: by pid, the address ranges of the pages that each process must end up with; received
            pages outside them are discarded. None keeps every received page that lies in a private mapping.
        """
        for pid, sink in self._sinks.items():
            process = self._processes[pid]
            final_pages = private_ranges(sink.mappings) if runs is None else Ranges.of(runs.get(pid, []))
            direct = process.direct.all()
            copied = (process.buffered.all() | direct) & final_pages
            # A direct write came later than any buffered copy of the same page, so it stays.
            for pieces in process.buffer.drain(copied - direct):
                sink.write(pieces)
            stale = (process.remapped | direct) - final_pages
            if stale:
                zeros = memoryview(bytearray(BLOCK))
                sink.write([(start, zeros[: end - start]) for start, end in stale.split_at(BLOCK)])
            self.poured_bytes += copied.bytes
            self.adopted_bytes += ((process.remapped & final_pages) - copied).bytes
        self.close()

    def close(self) -> None:
        """Free the buffered pages and close our descriptors of criu's memory; later writes of pages fail.
        Idempotent.
        """
        with self._exclusive():
            self._closed = True
            self._processes.clear()
            self._files.close()
