"""The one handler of a process's log records: it decides where each goes, and writes it."""

from __future__ import annotations

import logging
import os
import sys
import traceback
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TextIO

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.logs import files
from cw_snapshot.coordinator.host.logs.lines import one_line, safe_line, traceback_lines
from cw_snapshot.coordinator.host.logs.operation_id import current_operation
from cw_snapshot.coordinator.host.logs.repeats import RepeatLimit
from cw_snapshot.errors import CwError

OUR_LOGGERS = ("cw_snapshot", "__main__")
"""A module that runs as a program has the second name."""
LINES_A_MINUTE = 60
TRACEBACKS_AN_HOUR = 3
"""How often a process logs the same line, or the same traceback."""
MOST_DEFERRED = 200
LARGEST_STDERR = 64 << 20
"""If stderr is a file of this many bytes, it gets no more lines below `warning`. Nobody rotates it."""


class _Output(NamedTuple):
    """What one record adds to stderr and to the files."""

    printed: str
    stored: str
    level: int


class LogHandler(logging.Handler):
    """Writes records to stderr and to the state directory. A failure to write never reaches the caller."""

    def __init__(self, program: str) -> None:
        super().__init__()
        self.program = program
        self.state_dir: Path | None = None
        self.stream: TextIO | None = None
        """Replaces `sys.stderr`."""
        self.deferring = 0
        """How many contexts of :func:`writes_deferred` are open."""
        self._deferred: deque[_Output] = deque(maxlen=MOST_DEFERRED)
        self._tracebacks = RepeatLimit(TRACEBACKS_AN_HOUR, 3600)
        self._lines = RepeatLimit(LINES_A_MINUTE, 60)

    def emit(self, record: logging.LogRecord) -> None:
        # Libraries log requests with their credentials, and warn of what we handle.
        if record.name.partition(".")[0] not in OUR_LOGGERS and record.levelno < logging.ERROR:
            return
        try:
            output = self._output_of(record)
        except CwError:  # raised by a signal handler
            raise
        except Exception as error:  # a wrong log call must not fail an operation
            place = one_line(f"{record.pathname}:{record.lineno}")
            text = f"{self._head(record)}: the record of {place} can't be made: {type(error).__name__}\n"
            output = _Output("", text, logging.ERROR)
        if output is None:
            return
        self._deferred.append(output)
        # Whoever asks for more than warnings may be looking for a hang, and needs each line at once.
        if not self.deferring or self.level < logging.WARNING:
            self.flush()

    def flush(self) -> None:
        with suppress(IndexError):
            while True:
                self._write(self._deferred.popleft())

    def _output_of(self, record: logging.LogRecord) -> _Output | None:
        """Format a record. Return None if it has been repeated too often."""
        message = record.getMessage()
        error = record.exc_info[1] if record.exc_info else None
        if error is None:
            left_out = self._lines.admit(hash((current_operation(), message)), runtime.monotonic())
        else:
            # Tracebacks count as repeats by their frames alone, because the text may differ each time.
            frames = tuple((frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__))
            left_out = self._tracebacks.admit(hash((type(error), frames)), runtime.monotonic())
        if left_out is None:
            return None
        line = safe_line(message) + (f" [{left_out} repeats were left out]" if left_out else "")
        details = [] if error is None else traceback_lines(error)
        stored = "\n  ".join([f"{self._head(record)}: {line}", *details]) + "\n"
        if getattr(record, "file_only", False):
            printed = stored if error is not None and "CW_SNAPSHOT_TRACEBACK" in os.environ else ""
        elif record.levelno == logging.WARNING and error is None:
            printed = f"{line}\n"  # a message for the user, which begins with "warning:"
        else:
            printed = stored
        return _Output(printed, stored, record.levelno)

    def _head(self, record: logging.LogRecord) -> str:
        time = runtime.now().isoformat(timespec="milliseconds").replace("+00:00", "Z")
        operation = one_line(current_operation()).replace(" ", "_") or "-"  # an agent's caller chooses it
        source = record.name.removeprefix("cw_snapshot.").removeprefix("coordinator.")
        return f"{time} {record.levelname} {self.program}[{os.getpid()}] {operation} {source}"

    def _write(self, output: _Output) -> None:
        stream = self.stream or sys.stderr
        if output.printed and stream:
            with suppress(OSError, ValueError, RuntimeError):  # full, closed, or interrupted in a write
                if output.level >= logging.WARNING or os.fstat(stream.fileno()).st_size < LARGEST_STDERR:
                    stream.write(output.printed)
                    stream.flush()
        if self.state_dir is None:
            return
        logs = (files.ERRORS, files.EVERYTHING) if output.level >= logging.ERROR else (files.EVERYTHING,)
        for log in logs:
            with suppress(OSError):
                log.append(self.state_dir, output.stored)


def installed_handler() -> LogHandler | None:
    """Return this process's handler; None in a program that only uses us as a library."""
    return next((handler for handler in logging.root.handlers if isinstance(handler, LogHandler)), None)


@contextmanager
def writes_deferred() -> Iterator[None]:
    """At the default level, keep records in memory until the block ends. Use it around a job's pause, which
    must not wait for a disk or for the reader of stderr.
    """
    handler = installed_handler()
    if handler is None:
        yield
        return
    handler.deferring += 1
    try:
        yield
    finally:
        handler.deferring -= 1
        if not handler.deferring:
            handler.flush()
