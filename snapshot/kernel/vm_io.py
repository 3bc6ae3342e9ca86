"""Copying between our memory and another process's.

Reading goes through /proc/PID/mem, which ignores the protection of mappings (FOLL_FORCE), and never
through process_vm_readv(2): that pins the pages (mm/process_vm_access.c, FOLL_PIN), and the kernel
gives a process a copy of its own of every copy-on-write page that is to be pinned
(mm/gup.c, gup_must_unshare): reading a shadow would double the job's memory.

Writing goes through process_vm_writev(2), at about twice the rate of /proc/PID/mem, and where the
protection forbids that, in read-only private mappings, through /proc/PID/mem.
"""

from __future__ import annotations

import ctypes
import errno
import os
from array import array
from collections.abc import Sequence

import numpy as np

from cw_snapshot._system.libc import LIBC

Buffer = bytes | bytearray | memoryview

Piece = tuple[int, Buffer]
"""Data to write, and where: a pair of a memory address or file offset, and the bytes."""

MOST_PARTS = 1024
"""The most buffers that one vectored system call, such as process_vm_writev(2), accepts (IOV_MAX)."""
_IOVEC_BYTES = 16


_writev = LIBC.process_vm_writev
_writev.argtypes = (
    ctypes.c_int,  # pid
    ctypes.c_void_p,  # local_iov
    ctypes.c_ulong,  # liovcnt
    ctypes.c_void_p,  # remote_iov
    ctypes.c_ulong,  # riovcnt
    ctypes.c_ulong,  # flags
)
_writev.restype = ctypes.c_ssize_t


class UnwritableError(Exception):
    """Memory of another process could not be written.

    :param address: the start of the first piece that was not fully written.
    """

    def __init__(self, address: int, error: OSError) -> None:
        super().__init__(address, error)
        self.address = address
        self.error = error


class ProcessMemory:
    """Reads or writes the memory of another process.

    :param pid: in our pid namespace.
    :param writable: open it for writing instead of reading.
    """

    def __init__(self, pid: int, *, writable: bool = False) -> None:
        self.pid = pid
        flags = os.O_WRONLY if writable else os.O_RDONLY
        self._fd = os.open(f"/proc/{pid}/mem", flags | os.O_CLOEXEC)

    @property
    def fd(self) -> int:
        """The descriptor of /proc/PID/mem."""
        return self._fd

    def close(self) -> None:
        if self._fd >= 0:
            fd = self._fd
            self._fd = -1  # first, since a signal's exception may follow the close
            os.close(fd)

    def read_into(self, address: int, buffer: memoryview) -> None:
        """Fill `buffer` with the other process's memory, starting at `address`.

        :raises OSError: that memory can't be read; ESRCH when the process has died.
        """
        bytes_read = 0
        while bytes_read < len(buffer):
            count = os.preadv(self._fd, [buffer[bytes_read:]], address + bytes_read)
            if count == 0:  # no address space any more
                raise OSError(errno.ESRCH, "the process has died")
            bytes_read += count

    def write(self, pieces: Sequence[Piece]) -> None:
        """Write each (address, data) piece into the other process's memory. Many are written at once with
        process_vm_writev(2); any that it refuses, as in a read-only mapping, go through the slower
        /proc/PID/mem.

        :raises UnwritableError: a piece can't be written either way.
        """
        for first in range(0, len(pieces), MOST_PARTS):
            self._write(pieces[first : first + MOST_PARTS])

    def _write(self, pieces: Sequence[Piece]) -> None:
        count = len(pieces)
        # Two arrays of struct iovec: where the bytes are, and where they go.
        local_iovecs = array("Q")
        remote_iovecs = array("Q")
        for address, data in pieces:
            local_iovecs.extend((_address(data), len(data)))
            remote_iovecs.extend((address, len(data)))
        local_start = local_iovecs.buffer_info()[0]
        remote_start = remote_iovecs.buffer_info()[0]

        index = 0
        while index < count:
            skipped = _IOVEC_BYTES * index
            remaining = count - index
            # The call stops at the first page that it can't write. It returns -1 if it wrote nothing.
            written = max(
                0, _writev(self.pid, local_start + skipped, remaining, remote_start + skipped, remaining, 0)
            )
            # Skip the pieces that were written whole.
            while index < count:
                size = remote_iovecs[2 * index + 1]
                if written < size:
                    break
                written -= size
                index += 1
            # The call stopped in this piece, so its rest takes the slower way.
            if index < count:
                address, data = pieces[index]
                try:
                    self._write_through_proc(address + written, memoryview(data)[written:])
                except OSError as error:
                    raise UnwritableError(address, error) from error
                index += 1

    def _write_through_proc(self, address: int, data: memoryview) -> None:
        written = 0
        while written < len(data):
            count = os.pwrite(self._fd, data[written:], address + written)
            if count == 0:
                raise OSError(errno.ESRCH, "the process has died")
            written += count


def _address(data: Buffer) -> int:
    """Return the address of a buffer's bytes, even if it is read-only."""
    view = memoryview(data)
    if view.readonly:
        return int(np.frombuffer(view, np.uint8).ctypes.data)
    return ctypes.addressof(ctypes.c_char.from_buffer(view))  # seven times as fast
