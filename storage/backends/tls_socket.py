"""A TLS socket that sends and receives large buffers without holding the GIL.

The `ssl` module takes the GIL after each record of 16 KiB that it reads, 61,000 times for a gigabyte,
and after each block that it writes. Here a loop in C calls the same OpenSSL functions on the same connection.
Handshakes, certificates, timeouts and the errors of TLS stay with `ssl`.

The loop needs a pointer from a private struct of CPython. So `ssl` does all the work on a Python whose
objects are laid out differently, or if CW_SNAPSHOT_PLAIN_TLS is set.
"""

from __future__ import annotations

import _ssl
import ctypes
import os
import select
import ssl
import sys
import weakref
from functools import cache
from typing import Any

import numpy as np

from cw_snapshot._system.native_folder import installed_native_folder

_LARGE = 256 << 10
"""The least bytes for the loop in C. It exceeds the buffer of `socket.makefile`, whose reads must return what
has arrived: a larger read is for a body of known length.
"""
_BLOCK = 128 << 10
"""The bytes of one write, as in botocore. The socket's timeout applies to a whole write."""
_SLICE_MS = 100
"""How long the loop waits for the peer before it returns, so that signal handlers and timeouts can act."""


class _SocketFields(ctypes.Structure):
    """The first fields of CPython's `PySSLSocket` (Modules/_ssl.c), after the header of every object."""

    _fields_ = (("socket", ctypes.c_void_p), ("ssl", ctypes.c_void_p), ("context", ctypes.c_void_p))


@cache
def _libraries() -> tuple[ctypes.CDLL, ctypes.CDLL] | None:
    """Load our loop, and the OpenSSL that `ssl` uses. Return None if either is out of reach or unwanted."""
    if os.environ.get("CW_SNAPSHOT_PLAIN_TLS"):
        return None
    path = installed_native_folder() / "libcwstorage.so"
    try:
        native = ctypes.CDLL(str(path))
        openssl = ctypes.CDLL(_ssl.__file__)
        pointer = ctypes.c_void_p
        number = ctypes.c_int
        native.cw_tls_records.argtypes = (
            pointer, pointer, number, ctypes.c_short, pointer, ctypes.c_size_t, number,
        )  # fmt: skip
        native.cw_tls_records.restype = ctypes.c_ssize_t
        openssl.SSL_get_fd.argtypes = (pointer,)
    except (OSError, AttributeError):  # a static Python hides its OpenSSL
        return None
    return (native, openssl) if sys.implementation.name == "cpython" else None


class BulkTlsSocket(ssl.SSLSocket):
    """An `SSLSocket` for HTTP, to be used by one thread at a time. A large `recv_into` may wait briefly for
    its buffer to fill.
    """

    _sslobj: Any

    def sendall(self, data: Any, flags: int = 0) -> None:
        unsent = memoryview(data).cast("B")
        while unsent:
            count = self._records("SSL_write", select.POLLOUT, unsent)
            if not count:
                count = self.send(unsent[:_BLOCK], flags)
            unsent = unsent[count:]

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        room = memoryview(buffer).cast("B")[: nbytes or None]
        return self._records("SSL_read", select.POLLIN, room) or super().recv_into(buffer, nbytes, flags)

    def _records(self, function: str, event: int, data: memoryview) -> int:
        """Send or receive as much of `data` as one slice of time allows, and return the number of bytes.
        After 0 the caller turns to `ssl`, which waits, or reports what is wrong.
        """
        if len(data) < _LARGE or self._sslobj is None:
            return 0
        libraries = _libraries()
        if not libraries:
            return 0
        native, openssl = libraries

        # `ssl` does not publish OpenSSL's handle, so we read it from the object's memory. We trust it only
        # if the fields before and after it have the values that we expect.
        fields = _SocketFields.from_address(id(self._sslobj) + object.__basicsize__)
        if (fields.socket, fields.context) != (id(weakref.ref(self)), id(self.context)):
            return 0
        if openssl.SSL_get_fd(fields.ssl) != self.fileno():
            return 0

        address = np.frombuffer(data, np.uint8).ctypes.data
        count: int = native.cw_tls_records(
            getattr(openssl, function), fields.ssl, self.fileno(), event, address, len(data), _SLICE_MS
        )
        if count < 0:  # a negated errno
            raise OSError(-count, os.strerror(-count))
        return count
