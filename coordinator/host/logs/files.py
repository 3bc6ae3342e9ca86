"""The log files in a state directory, which all of a machine's processes append to.

`logging.handlers.RotatingFileHandler` can't serve: it supports only one writing process.

Each process opens a file for one O_APPEND write. Whoever finds it full renames it, under a flock that nobody
waits for. Nothing is synced.
"""

from __future__ import annotations

import fcntl
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

FOLDER = "logs"
_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_RECORD = rb"(?m)^\S.*\n(?: .*\n)*"
"""Matches one record: a line that starts in column 0, and the indented lines after it."""


class LogFile(NamedTuple):
    """A log that becomes NAME.1 when it is full, which replaces the former NAME.1."""

    name: str
    size: int
    """The bytes at which it is full."""

    def append(self, state_dir: Path, text: str) -> None:
        """Append whole records with one write, so that those of several processes don't mix.

        :raises OSError: the disk is full, or the state directory is missing or can't be written.
        """
        path = state_dir / FOLDER / self.name
        with suppress(FileExistsError):
            path.parent.mkdir(mode=0o700)
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | _FLAGS, 0o600)
        try:
            # The size is capped, because a process that is stopped while it rotates keeps all from rotating.
            if os.fstat(fd).st_size < 2 * self.size:
                os.write(fd, text.encode())
            if os.fstat(fd).st_size >= self.size:
                _rotate(path, fd)
        finally:
            os.close(fd)

    def newest(self, state_dir: Path, most: int, naming: tuple[str, ...] = ("",)) -> str:
        """Return the newest whole records, up to `most` bytes.

        :param naming: only records that contain one of these texts count.
        """
        content = b""
        for name in (f"{self.name}.1", self.name):
            with (
                suppress(FileNotFoundError),
                os.fdopen(os.open(state_dir / FOLDER / name, os.O_RDONLY | _FLAGS), "rb") as file,
            ):
                content += file.read()
        words = [word.encode(errors="replace") for word in naming]
        records: list[bytes] = []
        for record in reversed(re.findall(_RECORD, content)):
            if any(word in record for word in words):
                most -= len(record)
                if most < 0:
                    break
                records.append(record)
        return b"".join(reversed(records)).decode(errors="replace")


def _rotate(path: Path, fd: int) -> None:
    with suppress(BlockingIOError, FileNotFoundError):  # another process does it, or has done it
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(fd), path.lstat()):
            path.replace(f"{path}.1")


ERRORS = LogFile("errors.log", 1 << 20)
"""Only the unexpected exceptions, so that no amount of debug lines displaces them."""
EVERYTHING = LogFile("all.log", 8 << 20)
