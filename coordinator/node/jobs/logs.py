"""Read job output in blocks, locally or from another node."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.job_log import truncation

BLOCK = 1 << 20
"""The most bytes of a job's log that one read returns."""
_STEP = 1 << 16
_TRIES = 3
"""The most attempts to read one block of a job's log. A read is repeated if cw-init truncated the log during
it.
"""


class LogGoneError(CwError):
    """The log {path} of job {job} does not exist: the file was moved or deleted.

    Fix: if the job still runs, read /proc/PID/fd/1, where PID is the pid of the job's cw-init process. A
    deleted log is created again when the job prints its next line.
    """

    code = "log-gone"
    exit_code = ExitCode.NOT_FOUND


@dataclass(frozen=True, slots=True)
class LogBlock:
    """The bytes that one read of a job's log returned, and where to read on."""

    data: bytes
    offset: int
    """The offset in the log at which the next read continues."""
    ended: bool
    """The job has ended, and this is the last of its output."""
    path: str


ReadLog = Callable[[int, int | None], LogBlock]
"""A function of `(offset, lines)` that reads one block of a job's log: from the byte offset if `lines` is
None, or else from that many lines before the end.
"""


def read_log(store: JobStore, job: str, offset: int, tail: int | None, reach: int = 0) -> LogBlock:
    """Read a block of a local job's output.

    :param reach: how many bytes to search for the last lines; 0 for all.
    :raises JobNotFoundError: there is no such job.
    :raises LogGoneError: its log is not there any more.
    """
    view = store.find(job)  # check before reading: an ended job's log is complete
    path = Path(view.record.log)
    try:
        with path.open("rb") as file:
            for _ in range(_TRIES):
                # Readers' offsets outlast a truncation. `cut` converts them to file positions, and back.
                cut = truncation.read(path)
                size = file.seek(0, os.SEEK_END)
                begin = cut.position(offset, size) if tail is None else tail_offset(file, tail, reach)
                data = os.pread(file.fileno(), BLOCK, begin)
                if truncation.read(path) == cut:
                    break
    except FileNotFoundError as error:
        raise LogGoneError(path=path, job=job) from error
    ended = not view.runs and len(data) < BLOCK
    return LogBlock(data, cut.offset(begin + len(data), size), ended, str(path))


def tail_offset(file: BinaryIO, lines: int, reach: int = 0) -> int:
    """Return the offset in a log file at which its last `lines` lines begin. A final line without a newline
    counts as a line.
    """
    end = file.seek(0, os.SEEK_END)
    if lines == 0:
        return end
    if end:
        file.seek(end - 1)
        if file.read(1) == b"\n":  # this newline begins no line, so one more must be found
            lines += 1
    search_start = max(0, end - reach) if reach else 0
    while end > search_start:
        begin = max(search_start, end - _STEP)
        file.seek(begin)
        block = file.read(end - begin)
        newlines = block.count(b"\n")
        if newlines >= lines:
            newline_offset = len(block)
            for _ in range(lines):
                newline_offset = block.rindex(b"\n", 0, newline_offset)
            return begin + newline_offset + 1
        lines -= newlines
        end = begin
    return search_start


@dataclass(slots=True)
class _LogReader:
    read: ReadLog
    tail: int | None
    offset: int = 0
    ended: bool = False
    silent: bool = False

    def next(self) -> LogBlock:
        block = self.read(self.offset, self.tail)
        self.offset = block.offset
        self.tail = None
        self.ended = block.ended
        return block


def read_to_present_end(read: ReadLog, tail: int | None) -> Iterator[LogBlock]:
    """Yield blocks of a job's log up to its current end, without waiting for more output. At least one block
    is yielded, which may be empty.
    """
    source = _LogReader(read, tail)
    while True:
        block = source.next()
        yield block
        if len(block.data) < BLOCK:
            return


def follow(
    reads: Mapping[str, ReadLog], tail: int | None, poll: timedelta, tell: Callable[[str], None]
) -> Iterator[tuple[str, bytes]]:
    """Yield pieces of several logs as they are written, until all their jobs have ended.

    A node that does not answer is asked again.

    :param tell: receives one notice for each unreachable node.
    """
    sources = {name: _LogReader(read, tail) for name, read in reads.items()}
    while not all(source.ended for source in sources.values()):
        idle = True
        for name, source in sources.items():
            if source.ended:
                continue
            try:
                block = source.next()
            except CwError as error:
                if error.exit_code is ExitCode.NOT_FOUND:
                    raise
                if not source.silent:
                    tell(f"{error.message}; asking again")
                source.silent = True
                continue
            source.silent = False
            if block.data:
                idle = False
                yield name, block.data
        if idle:
            runtime.sleep(poll.total_seconds())


class LinePrefixer:
    """Prefixes lines from several logs with their source. Emits only whole lines."""

    def __init__(self, names: Iterable[str]) -> None:
        self._width = max(map(len, names), default=0)
        self._partial_lines: dict[str, bytes] = {}

    def lines(self, name: str, data: bytes) -> bytes:
        """Add `data` to what was read from the log `name`, and return the lines that are now complete, each
        prefixed with that name.
        """
        *whole_lines, rest = (self._partial_lines.pop(name, b"") + data).split(b"\n")
        if len(rest) > BLOCK:  # a job that prints no newline must not fill our memory
            whole_lines = [*whole_lines, rest]
            rest = b""
        self._partial_lines[name] = rest
        return b"".join(self._prefix(name) + line + b"\n" for line in whole_lines)

    def end(self) -> bytes:
        """Return each log's last line if it had no newline and was therefore held back, prefixed with the
        log's name.
        """
        return b"".join(
            self._prefix(name) + rest + b"\n" for name, rest in self._partial_lines.items() if rest
        )

    def _prefix(self, name: str) -> bytes:
        return f"{name:<{self._width}} | ".encode()
