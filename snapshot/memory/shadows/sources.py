"""Readers of the data that a take stores from no living process: files, and pages that were copied during the
pause.
"""

from __future__ import annotations

import mmap
import os
import threading
from bisect import bisect_right
from pathlib import Path
from typing import Protocol

from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.procfs import STORED_PAGE
from cw_snapshot.snapshot.memory.page_file import PageFile
from cw_snapshot.snapshot.memory.pages import ProcessPages

_COPY_BYTES = 1 << 20


class StreamSource(Protocol):
    """The interface through which the repository reads one piece of a snapshot, such as a process's pages or
    a file. It matches storage's `PageSource`, which this package may not import.
    """

    def runs(self) -> Runs: ...
    def read_into(self, start: int, buffer: memoryview) -> None: ...
    def finish(self) -> None: ...


class FileBytes:
    """Reads a file for a take to store, from offset 0, and pads the last page with zeros.

    The file is open only from the first read to `finish`, to save descriptors: a tree of 150 processes has
    2000 images.
    """

    reads_in_any_order = True

    def __init__(self, path: Path) -> None:
        self._path = path
        self._opening = threading.Lock()
        self._fd = -1
        self.size = path.stat().st_size

    def runs(self) -> Runs:
        pages = (self.size + STORED_PAGE - 1) // STORED_PAGE
        return [(0, pages * STORED_PAGE)] if pages else []

    def open_page_file(self) -> PageFile:
        """Return the file's whole pages for another process to read. The caller closes the descriptor."""
        whole_page_bytes = self.size - self.size % STORED_PAGE
        return PageFile(os.open(self._path, os.O_RDONLY), [(0, whole_page_bytes)] if whole_page_bytes else [])

    def read_into(self, start: int, buffer: memoryview) -> None:
        with self._opening:
            if self._fd < 0:
                self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        done = 0
        while done < len(buffer):
            count = os.preadv(self._fd, [buffer[done:]], start + done)
            if count == 0:
                if start + done < self.size:
                    raise OSError(f"file became shorter than {self.size} bytes while it was read")
                buffer[done:] = bytes(len(buffer) - done)
                return
            done += count

    def finish(self) -> None:
        if self._fd >= 0:
            fd = self._fd
            self._fd = -1  # first, since a signal's exception may follow the close
            os.close(fd)


class CopiedPages:
    """The pages of a process, copied into our memory while it was stopped. This is the fallback if no shadow
    can be made. The stop lasts as long as the copy, at 1 to 1.4 GiB/s."""

    reads_in_any_order = True

    def __init__(self, pages: ProcessPages) -> None:
        self._runs = pages.runs()
        self._starts = [start for start, _ in self._runs]
        self._offsets = []
        self._fd = os.memfd_create("cw-pages", os.MFD_CLOEXEC)
        # Page-aligned, unlike a bytearray, so the kernel fills it in less than half the time.
        buffer = memoryview(mmap.mmap(-1, _COPY_BYTES))
        offset = 0
        for start, size in self._runs:
            self._offsets.append(offset)
            for address in range(start, start + size, _COPY_BYTES):
                part = buffer[: min(_COPY_BYTES, start + size - address)]
                pages.read_into(address, part)
                written = 0
                while written < len(part):
                    written += os.pwrite(self._fd, part[written:], offset + address - start + written)
            offset += size
        pages.finish()

    def runs(self) -> Runs:
        return self._runs

    def read_into(self, start: int, buffer: memoryview) -> None:
        index = bisect_right(self._starts, start) - 1
        offset = self._offsets[index] + start - self._starts[index]
        done = 0
        while done < len(buffer):
            done += os.preadv(self._fd, [buffer[done:]], offset + done)

    def finish(self) -> None:
        os.close(self._fd)
