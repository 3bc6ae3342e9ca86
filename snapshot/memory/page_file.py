"""A reader of pages that needs only a descriptor, so that a take can hand it to a child process."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.pagemap import Runs


class MemoryUnreadableError(CwError):
    """Memory of process {pid} at {address:#x} could not be read: {why}.

    Fix: take again; if it happens again, report the error with the output of `cw-snapshot show` of an earlier
    snapshot.
    """

    code = "memory-unreadable"
    exit_code = ExitCode.LOST


@dataclass(frozen=True, slots=True)
class PageFile:
    """Reads whole pages from a file or from /proc/PID/mem. It can be pickled for a child process."""

    fd: int
    ranges: Runs
    """The (offset, bytes) ranges to read."""
    pid: int | None = None
    """The process, if this is its memory."""
    was_read: Callable[[int, int], None] | None = None
    """Gets the start and end of each range once it has been read."""

    reads_in_any_order: ClassVar[bool] = True

    def runs(self) -> Runs:
        return self.ranges

    def read_into(self, start: int, buffer: memoryview) -> None:
        done = 0
        try:
            while done < len(buffer):
                count = os.preadv(self.fd, [buffer[done:]], start + done)
                if not count:
                    raise OSError("the process has died" if self.pid else "a file shrank while it was read")
                done += count
        except OSError as error:
            if self.pid is None:
                raise
            raise MemoryUnreadableError(pid=self.pid, address=start, why=error.strerror or error) from error
        if self.was_read:
            self.was_read(start, start + done)

    def finish(self) -> None:
        """Do nothing: the descriptor stays open."""
