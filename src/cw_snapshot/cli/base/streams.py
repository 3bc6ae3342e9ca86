"""A command's stdout and stderr: write errors never affect its work.

A full disk, a broken pipe or a closed terminal would otherwise raise wherever a command prints: between a
restored job and its report, or while a job is stopped.
"""

from __future__ import annotations

import errno
import io
import json
import select
import sys
from dataclasses import dataclass
from typing import Any

import click

from cw_snapshot.errors import CwError


class OutputLostError(CwError):
    """The output could not be written: {why}. This command only prints information, so nothing else was
    affected.

    Fix: redirect the output or free some space, then run the command again.
    """

    code = "output-lost"


class _NeverFailingFile(io.FileIO):
    """A descriptor whose writes never fail: it keeps the first error and discards later output."""

    failure: OSError | None = None

    def write(self, data: Any) -> int:
        while self.failure is None:
            try:
                written = super().write(data)
                if written is not None:
                    return written
                # Another process made the shared pipe or terminal non-blocking, and it is full.
                poller = select.poll()
                poller.register(self, select.POLLOUT)
                poller.poll()
            except OSError as error:
                self.failure = error
        return memoryview(data).nbytes


@dataclass(slots=True)
class CommandOutput:
    """What is known about one command's stdout: whether it is JSON, and whether losing it is a failure. It
    also carries the command's result to the Python API.
    """

    sink: _NeverFailingFile
    is_optional: bool = False
    """True if the command's stdout only reports on work whose result the exit status also tells, so that
    losing it is no failure. False if printing is the command's whole purpose.
    """
    as_json: bool | None = None
    """Whether the command was given --json; None if its command line could not be parsed."""
    result: object = None
    """The command's result or its error, for the Python API."""
    wants_result: bool = False
    """Whether a caller of the Python API reads `result`."""

    def end(self) -> OSError | None:
        """Flush buffered output, and discard anything that threads print later.

        :returns: why output was lost; None when all was written, or its reader wanted no more.
        """
        sys.stdout.flush()
        failure = self.sink.failure
        self.sink.failure = failure or OSError(errno.EPIPE, "the command has ended")
        sys.stdout.flush()  # also waits for a printing thread, which would break Python's shutdown
        return None if failure is None or failure.errno == errno.EPIPE else failure


def nobody_reads() -> bool:
    """Return whether output is being discarded, so that a command that prints forever can stop."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return isinstance(raw, _NeverFailingFile) and raw.failure is not None


def make_streams_safe() -> CommandOutput:
    """Make printing safe: it raises no OSError and accepts every character."""
    output = CommandOutput(_NeverFailingFile(1, "w", closefd=False))
    sys.stdout = _text(output.sink, sys.stdout)
    sys.stderr = _text(_NeverFailingFile(2, "w", closefd=False), sys.stderr, each_line=True)
    return output


def _text(sink: _NeverFailingFile, original: Any, *, each_line: bool = False) -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BufferedWriter(sink),
        encoding=getattr(original, "encoding", None) or "utf-8",
        errors="backslashreplace",
        line_buffering=each_line or sink.isatty(),
    )


def print_json_error(error: CwError) -> None:
    document = {
        "schema": "cw-snapshot/error/1",
        "code": error.code,
        "exit_code": int(error.exit_code),
        "message": error.message,
        "evidence": error.evidence,
        "fix": error.fix,
        "retry": str(error.retry),
        "blames": str(error.blames),
    }
    click.echo(json.dumps(document, indent=1))
