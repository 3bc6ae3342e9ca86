"""Reads and sets the TCP options that criu drops (tcp(7)), through copies of the job's descriptors."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.process.attributes.records import TcpOptions

_TCP_NOTSENT_LOWAT = 25
"""The number of the socket option TCP_NOTSENT_LOWAT (linux/tcp.h). The Python that ships in cw-snapshot's
release archive lacks it in its `socket` module.
"""

_NAME_BYTES = 16
"""The size of a congestion control algorithm's name (TCP_CA_NAME_MAX)."""


@contextmanager
def _borrowed(pid: int, fd: int) -> Iterator[int]:
    """Yield a copy of a process's descriptor. It is not wrapped in a socket object, because creating one can
    set O_NONBLOCK, which the job's descriptor shares.
    """
    copy = procfs.copy_descriptor(pid, fd)
    try:
        yield copy
    finally:
        os.close(copy)


def _get(fd: int, name: int) -> bytes:
    """Read a TCP option. The result is empty if the descriptor is not a TCP socket."""
    buffer = ctypes.create_string_buffer(_NAME_BYTES)
    size = ctypes.c_uint(_NAME_BYTES)
    failed = LIBC.getsockopt(fd, socket.SOL_TCP, name, buffer, ctypes.byref(size))
    return b"" if failed else buffer.raw[: size.value]


def _get_number(fd: int, name: int) -> int | None:
    """Read a numeric TCP option. Return None for 0, its default."""
    return int.from_bytes(_get(fd, name), "little") or None


def _congestion(fd: int) -> str:
    return _get(fd, socket.TCP_CONGESTION).partition(b"\0")[0].decode(errors="replace")


def read(pid: int) -> dict[TcpOptions, int]:
    """Read the options that criu drops (user timeout, TCP_NOTSENT_LOWAT, congestion control) from a process's
    TCP sockets. Returns a dict from each socket's options to its inode, without sockets that have only
    defaults. Call it before the pause.
    """
    fds = [
        descriptor.fd for descriptor in procfs.descriptors(pid) if descriptor.target.startswith("socket:[")
    ]
    if not fds:
        return {}
    with network_of(pid), socket.socket() as fresh:
        default_algorithm = _congestion(fresh.fileno())
    inode_by_options = {}
    for fd in fds:
        with suppress(OSError), _borrowed(pid, fd) as copy:
            algorithm = _congestion(copy)
            if not algorithm:  # not a TCP socket
                continue
            options = TcpOptions(
                fd,
                user_timeout=_get_number(copy, socket.TCP_USER_TIMEOUT),
                notsent_lowat=_get_number(copy, _TCP_NOTSENT_LOWAT),
                congestion=None if algorithm == default_algorithm else algorithm,
            )
            if options != TcpOptions(fd):
                inode_by_options[options] = os.fstat(copy).st_ino
    return inode_by_options


def still_in_images(
    folder: Path, ns_pid: int, inode_by_options: Mapping[TcpOptions, int]
) -> tuple[TcpOptions, ...]:
    """Return those TCP options, read before the pause, whose descriptor still refers to the same socket in
    criu's images.
    """
    if not inode_by_options:
        return ()
    files = images.load(folder / "files.img", "fdinfo", "file_entry")
    inodes = {entry.id: entry.isk.ino for entry in files if entry.HasField("isk")}
    (ids,) = images.load(folder / f"ids-{ns_pid}.img", "core", "task_kobj_ids_entry")
    table = folder / f"fdinfo-{ids.files_id}.img"
    descriptors = images.load(table, "fdinfo", "fdinfo_entry") if table.exists() else []
    inode_by_fd = {descriptor.fd: inodes.get(descriptor.id) for descriptor in descriptors}
    return tuple(
        options for options, inode in inode_by_options.items() if inode_by_fd.get(options.fd) == inode
    )


def apply(pid: int, options: TcpOptions) -> None:
    """Set the options that criu drops (user timeout, TCP_NOTSENT_LOWAT, congestion control) on one TCP socket
    of a restored process.

    :raises OSError: an option can't be set.
    """
    with _borrowed(pid, options.fd) as copy:
        numbers = {
            socket.TCP_USER_TIMEOUT: options.user_timeout,
            _TCP_NOTSENT_LOWAT: options.notsent_lowat,
        }
        for name, number in numbers.items():
            if number is not None:
                _set(copy, name, number.to_bytes(4, "little"))
        algorithm = options.congestion
        if algorithm and algorithm != _congestion(copy):
            # For root the kernel would allow every algorithm, and load its module.
            with network_of(pid):
                allowed = (procfs.PROC / "sys/net/ipv4/tcp_allowed_congestion_control").read_text()
            if algorithm not in allowed.split():
                raise OSError(errno.EPERM, f"{algorithm!r} is not in net.ipv4.tcp_allowed_congestion_control")
            _set(copy, socket.TCP_CONGESTION, algorithm.encode())


def _set(fd: int, name: int, value: bytes) -> None:
    check(LIBC.setsockopt(fd, socket.SOL_TCP, name, value, len(value)))
