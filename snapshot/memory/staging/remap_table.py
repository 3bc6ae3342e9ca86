"""The table of steps that criu_cow_c/restore/remap.c carries out inside a restoring criu and its forks.

It is shared memory: rows of six 64-bit numbers, a header and then (kind, pid, from, to, bytes, detail).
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
"""criu maps the table before its size is known. Unused rows cost nothing."""


class RemapFailedError(CwError):
    """The restored processes could not take over their pre-copied memory: {why}. They never ran.

    Fix: check that the machine has enough memory; if it has, report it with criu's log.
    """

    code = "adoption-failed"
    exit_code = ExitCode.ABORTED


class RemapStep(IntEnum):
    """The kinds of steps in the table. Addresses are in criu's address space unless they are called the
    job's.
    """

    WINDOW = 1
    """Create a staging mapping of `bytes`, aligned like the job's `from`, and put its address in `to`.
    `detail` is flags | advice << 32.
    """
    TASK = 2
    """`pid` is a child of `from` and premaps within `bytes` at `to`. It waits for `detail` events."""
    PASS = 3
    """`pid` inherits the staging mapping at `from`."""
    DROP = 4
    COPY = 5
    ZERO = 6
    PAD = 7
    """Reserve room to align the next step's mapping, which starts at the job's `from`."""
    MOVE = 8
    """Move a mapping to where criu premaps it. `detail` is the size of its PAD."""


@cache
def huge_page_bytes() -> int:
    """Return the alignment that lets mremap(2) move huge pages and whole page tables."""
    with suppress(OSError):
        return int(Path("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size").read_text())
    return PAGE_SIZE * (PAGE_SIZE // 8)


class RemapTable:
    """Writes the table of steps. Our library in criu sees new steps only after :meth:`publish`."""

    def __init__(self) -> None:
        self.fd = os.memfd_create("cw-adopt")
        self._waiting: list[Addresses | Sequence[int]] = []
        self._published = self._count = self._tasks = 0

    def close(self) -> None:
        os.close(self.fd)

    def add(self, kind: RemapStep, pid: int, source: int, target: int, size: int, detail: int = 0) -> int:
        """Append a step and return its index."""
        self._waiting.append((kind, pid, source, target, size, detail))
        self._tasks += kind is RemapStep.TASK
        self._count += 1
        return self._count - 1

    def add_each(self, kind: RemapStep, pid: int, ranges: Ranges, source: int, target: int) -> None:
        """Add a step for each range; `source` and `target` are added to its start."""
        if ranges:
            starts = ranges.starts
            columns = np.broadcast_arrays(
                kind, pid, starts + source, starts + target, ranges.ends - starts, 0
            )
            self._waiting.append(np.stack(columns, axis=1).ravel())
            self._count += len(starts)

    def publish(self) -> None:
        if self._count >= _MOST_ROWS:
            raise RemapFailedError(why=f"it is scattered over {self._count} pieces")
        os.ftruncate(self.fd, (_MOST_ROWS if self._count else 1) * _ROW_BYTES)
        with open(self.fd, "wb", closefd=False) as file:
            file.seek((1 + self._published) * _ROW_BYTES)
            file.writelines(np.asarray(rows, np.int64).tobytes() for rows in self._waiting)
            file.seek(0)
            file.write(np.array([self._count, huge_page_bytes()], np.int64).tobytes())
        self._published, self._waiting = self._count, []

    def _row(self, number: int) -> list[int]:
        return list(memoryview(os.pread(self.fd, _ROW_BYTES, number * _ROW_BYTES)).cast("q"))

    def target(self, index: int) -> int:
        """Return the `to` column of a step."""
        return self._row(1 + index)[3]

    def check(self, *, complete: bool) -> None:
        """Raise :class:`RemapFailedError` if a step failed or, with `complete`, if a task has not finished
        its steps.
        """
        _, _, settled, failed, error, _ = self._row(0)
        if failed:
            kind, pid, _, _, size, _ = self._row(failed)
            raise RemapFailedError(
                why=os.strerror(error), evidence=[f"pid {pid}: {RemapStep(kind).name} of {size} bytes"]
            )
        if complete and settled != self._tasks:
            raise RemapFailedError(why=f"only {settled} of {self._tasks} did so")
