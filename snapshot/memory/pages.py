"""Reading a process's private memory, and writing it into a restored process.

A restore writes with process_vm_writev, and through /proc/PID/mem only where a mapping is not writable. CPU
seconds per GiB of new pages, in a VM with Linux 7.3:

    process_vm_writev           0.55-0.7
    MADV_POPULATE_WRITE first   0.8-0.9    the zeroed pages have left the cache when they are written
    MADV_COLLAPSE first         0.6-0.8    the same
    UFFDIO_COPY                 0.5        makes no huge pages, and needs a descriptor from each process
    a copy onto huge pages      0.3        up to 1.8 if the VM's host must provide them first
"""

from __future__ import annotations

import errno
import os
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu.images import Vma
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root, as_its_user
from cw_snapshot.snapshot.kernel.pagemap import Pagemap, Runs, join, runs_of
from cw_snapshot.snapshot.kernel.vm_io import Buffer, Piece, ProcessMemory, UnwritableError
from cw_snapshot.snapshot.memory.page_file import MemoryUnreadableError, PageFile
from cw_snapshot.snapshot.memory.ranges import Ranges

_ZERO_BYTES = 1 << 20
_ADDRESS_LIMIT = 1 << 62
"""Far above every address that a process can have."""


class PageWriteFailedError(CwError):
    """A page at {address:#x} could not be written into restored process {pid}: {why}.

    Fix: run `cw-snapshot doctor`, which shows whether this kernel allows forced writes to /proc/PID/mem.
    """

    code = "pour-failed"
    exit_code = ExitCode.ABORTED


def _write_failure(pid: int, address: int, error: OSError) -> PageWriteFailedError:
    why = "no such mapping" if error.errno == errno.EIO else error.strerror
    return PageWriteFailedError(pid=pid, address=address, why=why)


def _read(memory: ProcessMemory, start: int, buffer: memoryview) -> None:
    try:
        memory.read_into(start, buffer)
    except OSError as error:
        raise MemoryUnreadableError(pid=memory.pid, address=start, why=error.strerror) from error


@dataclass(frozen=True, slots=True)
class SavedRegion:
    """A range of a process's memory that was copied during the pause, because a fork, and so the shadow, does
    not keep it (MADV_DONTFORK, for example).
    """

    start: int
    data: bytes

    @property
    def end(self) -> int:
        return self.start + len(self.data)


Spans = Sequence[tuple[int, int]]
"""Memory mappings, each as its start and end address."""


def save_regions(pid: int, spans: Spans) -> list[SavedRegion]:
    """Read the private pages of some mappings of a stopped process."""
    regions = []
    memory = ProcessMemory(pid)
    try:
        with Pagemap(pid) as pagemap:
            for begin, end in spans:
                for start, size in pagemap.private_pages(begin, end):
                    data = bytearray(size)
                    _read(memory, start, memoryview(data))
                    regions.append(SavedRegion(start, bytes(data)))
    finally:
        memory.close()
    return regions


class ProcessPages:
    """Reads the private pages of one process, for a take to store.

    :param pid: the process to read from: a shadow, or the job's stopped process itself.
    :param spans: the (start, end) of the mappings to read from `pid`.
    :param saved: pages that were copied during the pause; they override what `pid` has at their addresses.
    :param still_valid: called after the last read; False means that the shadow died, so what was read can't
        be trusted.
    :param release: called when no more pages will be read from `pid`.
    """

    reads_in_any_order = True

    def __init__(
        self,
        pid: int,
        spans: Spans,
        *,
        saved: Sequence[SavedRegion] = (),
        still_valid: Callable[[], bool] = lambda: True,
        release: Callable[[], None] = lambda: None,
    ) -> None:
        self._pid = pid
        self._saved = sorted(saved, key=lambda region: region.start)
        self._saved_starts = [region.start for region in self._saved]
        self._still_valid = still_valid
        self._release = release
        self._memory = ProcessMemory(pid)
        with Pagemap(pid) as pagemap:
            runs = [run for span in spans for run in pagemap.private_pages(*span)]
        self._process_runs = join(runs)
        self.was_read: Callable[[int, int], None] | None = None
        """An optional callback that gets the start and end of each address range once it has been read, so
        that the shadow can free those pages.
        """

    def runs(self) -> Runs:
        return sorted(self._process_runs + [(region.start, len(region.data)) for region in self._saved])

    def read_from_process(self) -> Runs:
        """Return the (address, bytes) ranges that are read from the process or its shadow, without those that
        were already copied during the pause.
        """
        return self._process_runs

    def open_page_file(self) -> PageFile:
        """Return the pages of :meth:`read_from_process` for another process to read. The caller closes the
        descriptor, and calls :meth:`finish` after the last read.
        """
        # Duplicate the descriptor instead of opening the file again: by now the pid may be another process's.
        return PageFile(os.dup(self._memory.fd), self._process_runs, self._pid)

    def leave_out(self, addresses: npt.NDArray[np.uint64]) -> None:
        """Do not read the pages at these addresses: the process shares them after a fork, and they are stored
        once, separately.
        """
        self._process_runs = (Ranges.of(self._process_runs) - Ranges.of(runs_of(addresses))).runs()

    @property
    def bytes(self) -> int:
        return sum(size for _, size in self.runs())

    def read_into(self, start: int, buffer: memoryview) -> None:
        address = start
        end = start + len(buffer)
        while address < end:
            index = bisect_right(self._saved_starts, address) - 1
            if index >= 0 and address < self._saved[index].end:
                region = self._saved[index]
                stop = min(end, region.end)
                buffer[address - start : stop - start] = region.data[
                    address - region.start : stop - region.start
                ]
            else:
                next_saved_start = self._saved_starts[index + 1] if index + 1 < len(self._saved) else end
                stop = min(end, next_saved_start)
                _read(self._memory, address, buffer[address - start : stop - start])
                if self.was_read:
                    self.was_read(address, stop)
            address = stop

    def finish(self) -> None:
        valid = self._still_valid()
        self.close()
        if not valid:
            raise MemoryUnreadableError(
                pid=self._pid,
                address=0,
                why="the process's shadow (its copy-on-write fork) died during the read",
            )

    def close(self) -> None:
        self._memory.close()
        self._release()


@dataclass(frozen=True, slots=True)
class PreservedRange:
    """An address range of a restored process, such as a thread's rseq area, that we must not overwrite with
    the snapshot's pages, because criu and the kernel have already set its content.
    """

    start: int
    size: int


ProcessLayout = tuple[list[Vma], list[PreservedRange]]


def private_ranges(mappings: Sequence[Vma]) -> Ranges:
    """Return the address ranges of those of a process's `mappings` whose pages we store as its private
    memory, apart from the skeleton.
    """
    return Ranges.of([(vma.start, vma.end - vma.start) for vma in mappings if vma.is_stored])


class ProcessSink:
    """Writes a snapshot's pages into a restored process while criu still keeps it stopped.

    :param pid: in our pid namespace.
    :param mappings: its mappings, from the images.
    :param kept: areas to leave alone: each thread's rseq area, which the kernel writes.
    :param root: its root folder. The first write to a private page of a file reads that page, and a user's
        FUSE mount, such as Apptainer's of an image, serves only that user's ids (fs/fuse/dev.c, EOVERFLOW).
    """

    def __init__(
        self, pid: int, mappings: Sequence[Vma], kept: Sequence[PreservedRange] = (), root: Root | None = None
    ) -> None:
        self._users_root = root if isinstance(root, ContainerRoot) and root.user else None
        self._memory = ProcessMemory(pid, writable=True)
        self.mappings = list(mappings)
        self._preserved = sorted(kept, key=lambda area: area.start)
        self._preserved_ends = [area.start + area.size for area in self._preserved]

    def close(self) -> None:
        self._memory.close()

    def write(self, pieces: Sequence[Piece]) -> None:
        if self._preserved:
            pieces = [part for start, data in pieces for part in self._without_preserved(start, data)]
        try:
            self._write_with_either_ids(pieces)
        except UnwritableError as failed:
            raise _write_failure(self._memory.pid, failed.address, failed.error) from failed

    def _write_with_either_ids(self, pieces: Sequence[Piece]) -> None:
        """Write with our ids, and if that fails with those of the container's user, which needs a thread."""
        try:
            self._memory.write(pieces)
        except UnwritableError:
            if self._users_root is None:
                raise
            as_its_user(self._users_root, partial(self._memory.write, pieces))

    def _without_preserved(self, start: int, data: Buffer) -> Iterator[Piece]:
        """Yield (address, bytes) for the parts of `data`, which belongs at `start`, that lie outside the
        ranges that a restore must not overwrite (the threads' rseq areas).
        """
        address = start
        end = start + len(data)
        index = bisect_right(self._preserved_ends, start)
        while index < len(self._preserved) and self._preserved[index].start < end:
            area = self._preserved[index]
            if area.start > address:
                yield address, memoryview(data)[address - start : area.start - start]
            address = area.start + area.size
            index += 1
        if address < end:
            yield address, memoryview(data)[address - start :]

    def destinations(self, data: RunArray) -> list[Destination]:
        """Return where the repository is to write the process's pages: each to its own address, anywhere
        but in the preserved ranges.

        :param data: the ascending (start, bytes) rows of the pages that will be written.
        """
        pid = self._memory.pid
        last_start = int(data[-1, 0]) if len(data) else 0
        # No process has such an address, and a run that crosses the limit would be cut short unnoticed.
        if last_start >= _ADDRESS_LIMIT // 2:
            raise _write_failure(pid, last_start, OSError(errno.EIO, ""))
        # The repository writes with our ids. A page that was written once no longer needs its file.
        if self._users_root and len(data):
            self.zero(data)
        writable = Ranges.of([(0, _ADDRESS_LIMIT)]) - Ranges.of(
            [(kept.start, kept.size) for kept in self._preserved]
        )
        spans = spans_of(writable.starts, writable.ends - writable.starts, writable.starts)
        return [Destination(spans, pid, self._memory.fd, failure=partial(_write_failure, pid))]

    def zero(self, runs: RunArray) -> None:
        """Make these pages of the restored process read as zeros.

        Nothing is written to an anonymous mapping, which is new and so zero already. A private file mapping
        would show its file's bytes, so there zeros are written.
        """
        starts, sizes = runs.astype(np.int64).T
        file_backed = Ranges.of(
            [(vma.start, vma.end - vma.start) for vma in self.mappings if not vma.anonymous]
        )
        for start, end in Ranges.between(starts, starts + sizes) & file_backed:
            self._write_zeros(start, end)

    def _write_zeros(self, start: int, end: int) -> None:
        zeros = memoryview(bytes(min(end - start, _ZERO_BYTES)))
        while start < end:
            size = min(end - start, len(zeros))
            self.write([(start, zeros[:size])])
            start += size
