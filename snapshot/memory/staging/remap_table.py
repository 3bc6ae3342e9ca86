"""The table of instructions by which our library in a restoring criu (native/criu_cow/restore/remap.c)
creates mappings for the job's pages, and moves them into the restored processes with mremap(2).

It is shared memory: rows of six 64-bit numbers, a header and then (kind, pid, from, to, bytes, detail).
In the header, we write the number of instructions and the size of a huge page. The library writes the next
three: how many processes have finished, the row that has failed (0 if none), and its errno.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from functools import cache
from pathlib import Path

import numpy as np

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.ranges import Addresses, Ranges

_COLUMNS = 6
_ROW_BYTES = 8 * _COLUMNS
_MOST_ROWS = 1 << 24
"""The most rows that the table of instructions for our library in criu can have. It is fixed, because criu
maps the table before its size is known. Unused rows cost no memory.
"""


class RemapFailedError(CwError):
    """On the migration's destination, the job's new processes could not take over their pre-copied memory:
    {why}. They never ran there.

    Fix: check that the destination has enough memory; if it has, report this error with criu's log.
    """

    code = "adoption-failed"
    exit_code = ExitCode.ABORTED


class RemapStep(IntEnum):
    """The kinds of instruction that our library in a restoring criu carries out to move pages into the
    restored processes. Each is a table row (kind, pid, from, to, bytes, detail). Addresses are in criu's
    address space unless they are called the job's.
    """

    WINDOW = 1
    """Create a staging mapping of `bytes`, aligned like the job's address `from`, and report its address in
    `to`. `detail` is mmap flags | madvise setting << 32.
    """
    TASK = 2
    """Tells our library in criu about one process to restore. In this table row, `pid` is the process and
    `from` is its parent's pid. `to` and `bytes` give a free address range in which criu may assemble its
    memory. `detail` is how many events to expect before the process is done: its own fork, its children's
    forks and its mremap calls.
    """
    PASS = 3
    """Let `pid` inherit the staging mapping at `from`, which holds pages for it or its descendants."""
    DROP = 4
    """Discard the pages at `to`, which are not this process's."""
    COPY = 5
    """Copy pages that another of criu's mappings holds at `from` to `to`."""
    ZERO = 6
    """Zero the bytes at `to`, a thread's rseq area."""
    PAD = 7
    """Leave a gap that aligns the next MOVE like the job's address `from`, so that huge pages move whole."""
    MOVE = 8
    """Move the `bytes` at `from` to where criu assembles `pid`. `detail` is the size of the PAD before it."""


@cache
def huge_page_bytes() -> int:
    """Return the alignment that lets mremap(2) move huge pages and whole page tables."""
    with suppress(OSError):
        return int(Path("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size").read_text())
    return PAGE_SIZE * (PAGE_SIZE // 8)  # what one page table of 8-byte entries covers


class RemapTable:
    """Writes the table of instructions by which our library in a restoring criu moves pages into the restored
    processes with mremap(2). The library sees new rows only after :meth:`publish`.
    """

    def __init__(self) -> None:
        self.fd = os.memfd_create("cw-adopt")
        self._waiting: list[Addresses | Sequence[int]] = []
        self._count = 0
        self._published = 0
        self._tasks = 0

    def close(self) -> None:
        os.close(self.fd)

    def add(self, kind: RemapStep, pid: int, source: int, target: int, size: int, detail: int = 0) -> int:
        """Append one instruction for our library in criu to the table, and return its index."""
        self._waiting.append((kind, pid, source, target, size, detail))
        if kind is RemapStep.TASK:
            self._tasks += 1
        self._count += 1
        return self._count - 1

    def add_each(self, kind: RemapStep, pid: int, ranges: Ranges, source: int, target: int) -> None:
        """Append one instruction for our library in criu for each address range. Its source address is the
        range's start plus `source`, and its target address the start plus `target`.
        """
        if ranges:
            starts = ranges.starts
            columns = np.broadcast_arrays(
                kind, pid, starts + source, starts + target, ranges.ends - starts, 0
            )
            self._waiting.append(np.stack(columns, axis=1).ravel())
            self._count += len(starts)

    def publish(self) -> None:
        """Write the new rows, and then the header that counts them."""
        if self._count >= _MOST_ROWS:
            raise RemapFailedError(why=f"the memory is scattered over {self._count} pieces")
        os.ftruncate(self.fd, (_MOST_ROWS if self._count else 1) * _ROW_BYTES)
        with open(self.fd, "wb", closefd=False) as file:
            file.seek((1 + self._published) * _ROW_BYTES)
            file.writelines(np.asarray(rows, np.int64).tobytes() for rows in self._waiting)
            file.seek(0)
            file.write(np.array([self._count, huge_page_bytes()], np.int64).tobytes())
        self._published = self._count
        self._waiting = []

    def _row(self, number: int) -> list[int]:
        return list(memoryview(os.pread(self.fd, _ROW_BYTES, number * _ROW_BYTES)).cast("q"))

    def target(self, index: int) -> int:
        """Return the address that the library has reported for a WINDOW; 0 if it could not map it."""
        _kind, _pid, _source, target, _size, _detail = self._row(1 + index)  # row 0 is the header
        return target

    def check(self, *, complete: bool) -> None:
        """Raise :class:`RemapFailedError` if our library in criu reports that it failed at an instruction for
        moving pages into a restored process. With `complete`, also raise if any restored process has not
        finished moving its pages.
        """
        _, _, finished_tasks, failed_row, error, _ = self._row(0)
        if failed_row:
            kind, pid, _, _, size, _ = self._row(failed_row)
            raise RemapFailedError(
                why=os.strerror(error), evidence=[f"pid {pid}: {RemapStep(kind).name} of {size} bytes"]
            )
        if complete and finished_tasks != self._tasks:
            raise RemapFailedError(
                why=f"only {finished_tasks} of {self._tasks} processes took over their memory"
            )
