"""Gives us a copy of one of the job's unix sockets, without changing its flags."""

from __future__ import annotations

import os
import socket

from cw_snapshot.snapshot.kernel import procfs


def borrow(pid: int, fd: int) -> socket.socket:
    """Return a copy of a process's descriptor of a unix socket. The caller closes it.

    :raises OSError: it is closed, or no socket.
    """
    copy = procfs.copy_descriptor(pid, fd)
    try:
        # With this flag Python leaves O_NONBLOCK alone, which the job shares, whatever its default timeout.
        return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, copy)
    except OSError:
        os.close(copy)
        raise
