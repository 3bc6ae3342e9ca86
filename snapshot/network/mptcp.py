"""Preflight check for Multipath TCP sockets that criu can't dump as plain TCP.
native/criu_cow/dump_fixes/mptcp.h says which ones it can, and why.
"""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.procfs import OpenDescriptor, copy_descriptor

_MPTCP = 262
_TCP_CLOSE = 7
_OBSTACLES = {
    "connection": "criu can't dump a Multipath TCP connection",
    "ipv6-only": "this kernel does not report whether a Multipath TCP socket is for IPv6 only",
}


def findings(who: str, pid: int, descriptors: Sequence[OpenDescriptor]) -> Iterator[Finding]:
    """Yield a refusal for each Multipath TCP socket of a process that can't be dumped, unless it is closed
    meanwhile.
    """
    for descriptor in descriptors:
        if not descriptor.target.startswith("socket:["):
            continue
        obstacle = _obstacle(pid, descriptor.fd)
        if obstacle:
            finding = Finding(
                "mptcp",
                Severity.REFUSAL,
                _OBSTACLES[obstacle],
                f"{who} fd {descriptor.fd}",
                "have the program use plain TCP: start a Go program with GODEBUG=multipathtcp=0, and "
                "other programs after `sysctl net.mptcp.enabled=0`",
            )
            yield replace(finding, variant=obstacle)


def _obstacle(pid: int, fd: int) -> str:
    """Return a socket's key in `_OBSTACLES`; empty if it can be dumped, or is no Multipath TCP socket."""
    with ExitStack() as stack:
        try:
            # Accepted sockets inherit this name even when they are TCP: only the socket itself can tell.
            if not os.getxattr(f"/proc/{pid}/fd/{fd}", "system.sockprotoname").startswith(b"MPTCP"):
                return ""
            copy = copy_descriptor(pid, fd)
        except OSError:
            return ""
        stack.callback(os.close, copy)
        return _obstacle_in(copy)


def _obstacle_in(fd: int) -> str:
    if _option(fd, socket.SOL_SOCKET, socket.SO_PROTOCOL) != _MPTCP:
        return ""
    listens = _option(fd, socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    # The first byte of struct tcp_info is the state.
    if not listens and _option(fd, socket.SOL_TCP, socket.TCP_INFO, size=1) != _TCP_CLOSE:
        return "connection"
    ipv6 = _option(fd, socket.SOL_SOCKET, socket.SO_DOMAIN) == socket.AF_INET6
    if ipv6 and _option(fd, socket.IPPROTO_IPV6, socket.IPV6_V6ONLY) is None:
        return "ipv6-only"
    return ""


def _option(fd: int, level: int, name: int, size: int = 4) -> int | None:
    """Read a socket option without a socket object: creating one can set O_NONBLOCK, which the job's
    descriptor shares."""
    value = ctypes.c_int()
    failed = LIBC.getsockopt(fd, level, name, ctypes.byref(value), ctypes.byref(ctypes.c_uint(size)))
    return None if failed else value.value
