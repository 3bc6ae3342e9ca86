"""Preflight checks of unix sockets whose other end is outside the job."""

from __future__ import annotations

import os
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.network.unix.borrowed import borrow
from cw_snapshot.snapshot.network.unix.diag import UnixSocket

REFUSED, CLOSED = "unix-outside", "unix-closed"
"""The finding codes for a unix connection that leaves the job: one that refuses the take, and one that a
restored job will find closed.
"""

_RECONNECTING = re.compile(
    r"/var/lib/sss/pipes/nss|/dev/log|/var/lib/samba/winbindd_privileged/pipe|/tmp/\.winbindd/pipe"
    r"|(/var)?/run/(nscd/socket|nslcd/socket|(samba/)?winbindd/pipe|munge/munge\.socket\.2"
    r"|systemd/(userdb/[^/]+|resolve/io\.systemd\.Resolve|journal/(dev-log|syslog)))"
)
"""Matches the socket paths of name, authentication and log services whose client libraries reconnect by
themselves. An idle connection to one needs no warning, although a restored job finds it closed.
"""
_NOT_DUMPABLE = "a unix connection to a process outside the job can't be dumped"
_BOTH_WAYS = 3
_CREDENTIALS = struct.Struct("=iII")
_IN_FLIGHT = re.compile(r"^scm_fds:\s*[1-9]", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ExternalConnection:
    """A unix socket of the job that is connected to a process outside the job."""

    end: UnixSocket
    holder: str
    """A text for messages that names the job's process and the descriptor that hold this socket."""
    stdio: bool = False
    peer_name: bytes = b""
    program: str = ""
    """The name and pid of the process outside the job at the other end of the connection, for messages; "" if
    we can't see it.
    """
    descriptors_in_flight: bool = False


def finding_for(connection: ExternalConnection) -> Finding | None:
    """Return the refusal or warning for a unix connection that leaves the job; None if it is harmless."""
    end = connection.end
    name = diag.name_text(connection.peer_name)
    client = f"a client of {diag.name_text(end.name)}" if end.name else ""
    peer = " ".join(filter(None, (name or client, connection.program and f"({connection.program})")))
    target = f"socket:[{end.inode}]"
    evidence = f"{connection.holder} -> {peer or 'its other end'}, {target}"

    def refuse(why: str, fix: str) -> Finding:
        return Finding(REFUSED, Severity.REFUSAL, f"{_NOT_DUMPABLE}: {why}", evidence, fix, target=target)

    if end.type == socket.SOCK_DGRAM and name:
        return None
    if connection.stdio:
        return refuse(
            "the connection is stdin, stdout or stderr",
            "start the job with `cw-snapshot run`, or redirect the job's stdin, "
            "stdout and stderr to files or pipes",
        )
    if not (name or end.name):
        return refuse(
            "the socket is one end of a socket pair, which the job could not open again",
            "have the job close the socket before the take, or start the other process as part of the job",
        )
    if connection.descriptors_in_flight:
        return refuse(
            "passed file descriptors wait in the socket",
            "let the job receive the descriptors before the take",
        )
    if _RECONNECTING.fullmatch(name) and not (end.unread or end.unsent):
        return None
    what = (
        "the job has a unix connection to a process outside the job: "
        "after a restore that connection is closed"
    )
    fix = "make sure that the job reconnects and survives SIGPIPE, or start the other process as part of it"
    return Finding(CLOSED, Severity.WARNING, what, evidence, fix, target=target)


def findings(viewer: int, facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield a finding for each unix connection between the job and a process outside it: a refusal if it
    can't be dumped, or a warning if a restored job will find it closed. Harmless ones are left out.

    :param viewer: the pid of any process in the job's network namespace.
    """
    holders: dict[int, list[tuple[ProcessInfo, int]]] = {}
    for process in facts:
        for descriptor in process.descriptors:
            if descriptor.target.startswith("socket:["):
                holders.setdefault(int(descriptor.target[8:-1]), []).append((process, descriptor.fd))
    try:
        with network_of(viewer):
            job_sockets = diag.list_sockets(only=holders)
    except PermissionError:  # criu has no more rights than we
        return
    for inode in holders.keys() - job_sockets.keys():
        yield from _check_unlisted(inode, *holders[inode][0])
    waiting = {client for listener in job_sockets.values() for client in listener.waiting}
    for end in job_sockets.values():
        stream = end.type != socket.SOCK_DGRAM and end.state == diag.ESTABLISHED
        unaccepted_outside = stream and end.shutdown != _BOTH_WAYS and end.inode not in waiting
        if (end.peer not in holders) if end.peer else unaccepted_outside:
            process, fd = min(holders[end.inode], key=lambda holder: holder[1])
            with suppress(OSError):  # closed meanwhile
                finding = finding_for(_inspect(end, process, fd))
                if finding:
                    yield finding


def _check_unlisted(inode: int, process: ProcessInfo, fd: int) -> Iterator[Finding]:
    """Refuse a unix socket of the job that belongs to another network namespace, since criu looks only in the
    job's. That can happen to an accepted socket, which belongs to its client's namespace (net/unix/af_unix.c,
    unix_stream_connect).
    """
    with suppress(OSError):  # closed meanwhile
        link = procfs.PROC / f"{process.member.pid}/fd/{fd}"
        if os.getxattr(link, "system.sockprotoname").startswith(b"UNIX") and link.stat().st_ino == inode:
            yield Finding(
                REFUSED,
                Severity.REFUSAL,
                f"{_NOT_DUMPABLE}: the socket was made in another network namespace",
                f"{process.who} fd {fd} -> socket:[{inode}]",
                "have the job close the socket before the take",
                target=f"socket:[{inode}]",
            )


def _inspect(end: UnixSocket, process: ProcessInfo, fd: int) -> ExternalConnection:
    pid = process.member.pid
    with borrow(pid, fd) as borrowed:
        name = os.fsencode(borrowed.getpeername())
        peer = _CREDENTIALS.unpack(
            borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        )
    program = ""
    with suppress(procfs.ProcessGoneError):
        program = f"{procfs.read_stat(peer[0]).comm}, pid {peer[0]}" if peer[0] else ""
    in_flight = _IN_FLIGHT.search(procfs.fdinfo(pid, fd)) is not None
    return ExternalConnection(end, f"{process.who} fd {fd}", fd <= 2, name, program, in_flight)
