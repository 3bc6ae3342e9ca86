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

REFUSED = "unix-outside"
"""The finding code for a unix connection that leaves the job, and refuses the take."""
CLOSED = "unix-closed"
"""The finding code for a unix connection that a restored job will find closed."""

_RECONNECTING = re.compile(
    r"/var/lib/sss/pipes/nss|/dev/log|/var/lib/samba/winbindd_privileged/pipe|/tmp/\.winbindd/pipe"
    r"|(/var)?/run/(nscd/socket|nslcd/socket|(samba/)?winbindd/pipe|munge/munge\.socket\.2"
    r"|systemd/(userdb/[^/]+|resolve/io\.systemd\.Resolve|journal/(dev-log|syslog)))"
)
"""Matches the socket paths of name, authentication and log services whose client libraries reconnect by
themselves. An idle connection to one needs no warning, although a restored job finds it closed.
"""
_NOT_DUMPABLE = "a unix connection to a process outside the job can't be dumped"
_BOTH_WAYS = 3  # RCV_SHUTDOWN | SEND_SHUTDOWN
_CREDENTIALS = struct.Struct("=iII")  # struct ucred: pid, uid, gid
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


def reconnects(end: UnixSocket, peer_name: bytes) -> bool:
    """Return whether a connection is idle, and its client library is known to connect again."""
    is_idle = not (end.unread or end.unsent)
    return is_idle and _RECONNECTING.fullmatch(diag.name_text(peer_name)) is not None


def finding_for(connection: ExternalConnection) -> Finding | None:
    """Return the refusal or warning for a unix connection that leaves the job; None if it is harmless."""
    end = connection.end
    name = diag.name_text(connection.peer_name)
    client = f"a client of {diag.name_text(end.name)}" if end.name else ""
    program = f"({connection.program})" if connection.program else ""
    peer = " ".join(filter(None, (name or client, program)))
    target = f"socket:[{end.inode}]"
    evidence = f"{connection.holder} -> {peer or 'its other end'}, {target}"

    def refuse(variant: str, why: str, fix: str) -> Finding:
        return Finding(
            REFUSED,
            Severity.REFUSAL,
            f"{_NOT_DUMPABLE}: {why}",
            evidence,
            fix,
            target=target,
            variant=variant,
        )

    # A restore connects such a socket again (datagram_peers.py).
    if end.type == socket.SOCK_DGRAM and name:
        return None
    if connection.stdio:
        return refuse(
            "stdio",
            "the connection is stdin, stdout or stderr",
            "start the job with `cw-snapshot run`, or redirect the job's stdin, "
            "stdout and stderr to files or pipes",
        )
    if not (name or end.name):
        return refuse(
            "pair",
            "the socket is one end of a socket pair, which the job could not open again",
            "have the job close the socket before the take, or start the other process as part of the job",
        )
    if connection.descriptors_in_flight:
        return refuse(
            "descriptors",
            "passed file descriptors wait in the socket",
            "let the job receive the descriptors before the take",
        )
    if reconnects(end, connection.peer_name):
        return None
    what = (
        "the job has a unix connection to a process outside the job: after a restore that connection is reset"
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
                inode = int(descriptor.target.removeprefix("socket:[").removesuffix("]"))
                holders.setdefault(inode, []).append((process, descriptor.fd))
    try:
        with network_of(viewer):
            job_sockets = diag.list_sockets(only=holders)
    except PermissionError:  # criu has no more rights than we
        return
    for inode in holders.keys() - job_sockets.keys():
        yield from _check_unlisted(inode, *holders[inode][0])
    waiting = {client for listener in job_sockets.values() for client in listener.waiting}
    for end in job_sockets.values():
        leads_outside = end.peer not in holders if end.peer else _waits_at_outside_listener(end, waiting)
        if leads_outside:
            # Use the lowest descriptor, which shows whether the socket is stdin, stdout or stderr.
            process, fd = min(holders[end.inode], key=lambda holder: holder[1])
            with suppress(OSError):  # closed meanwhile
                finding = finding_for(_inspect(end, process, fd))
                if finding:
                    yield finding


def _waits_at_outside_listener(end: UnixSocket, waiting_in_job: set[int]) -> bool:
    """Return whether a socket without a peer is a client that a process outside the job has yet to accept."""
    if end.type == socket.SOCK_DGRAM or end.state != diag.ESTABLISHED:
        return False
    if end.shutdown == _BOTH_WAYS:  # as when the other end has closed
        return False
    return end.inode not in waiting_in_job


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
        peer_credentials = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    peer_pid, _, _ = _CREDENTIALS.unpack(peer_credentials)
    program = ""
    if peer_pid:
        with suppress(procfs.ProcessGoneError):
            program = f"{procfs.read_stat(peer_pid).comm}, pid {peer_pid}"
    in_flight = _IN_FLIGHT.search(procfs.fdinfo(pid, fd)) is not None
    is_stdio = fd <= 2
    return ExternalConnection(end, f"{process.who} fd {fd}", is_stdio, name, program, in_flight)
