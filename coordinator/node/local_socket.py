"""An agent's unix sockets: any local process may connect, and the kernel tells the agent its pid and uid.

The agent itself reads nothing from a connection. It starts a process for each, so a caller who stalls or
sends nonsense affects no other. coordinator/node/quotas/connections.py limits those processes.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import runpy
import select
import signal
import socket
import struct
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot._system.launcher import python_module
from cw_snapshot._system.libc import LIBC, check, setns
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError, check_parents, other_writers
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import trusted_paths

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.quotas.connections import HandlerStarter, SocketLimits

_UCRED = struct.Struct("iII")
_SO_PEERGROUPS = 59
_SO_PEERPIDFD = 77
"""The socket option that returns a pidfd for the process at the other end of a unix socket; since
Linux 6.5.
"""
_SIOCGSKNS = 0x894C
_PR_SET_PDEATHSIG = 1
# From linux/netlink.h, linux/sock_diag.h and linux/unix_diag.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_UDIAG_SHOW_PEER = 4
_UNIX_DIAG_PEER = 2
_ALL_STATES = -1
_NO_COOKIE = -1
_NETLINK_HEADER = struct.Struct("=IHH8x")  # length, type, flags
_DIAG_QUERY = struct.Struct("=B3xiIIq")  # family, states, inode, what to show, cookie
_DIAG_REPLY = struct.Struct("=4xH28xHI")  # the message's type, then its first attribute's type and value


class SocketError(CwError):
    """The agent can't listen on {path}: {why}.

    Fix: check for another agent with `ss -xlp`, or use another path.
    """

    code = "socket"
    exit_code = ExitCode.REFUSED


class UnknownPeerError(CwError):
    """The agent can't tell who is calling: the process has ended, or is outside the agent's pid namespace.

    Fix: run the agent in the node's own pid namespace.
    """

    code = "unknown-peer"
    exit_code = ExitCode.NOT_PERMITTED


@dataclass(frozen=True, slots=True)
class SocketPeer:
    """The process that connected to an agent's unix socket: its pid, and its effective uid and groups when it
    connected, all as numbered in the agent's namespaces.
    """

    pid: int
    starttime: int
    uid: int
    gid: int
    groups: tuple[int, ...]

    def confirm(self) -> None:
        """Check that the process still runs. Call this after reading /proc/PID, to be sure that the pid was
        not reused.

        :raises UnknownPeerError: it has ended.
        """
        if not procfs.is_running(self.pid, self.starttime):
            raise UnknownPeerError()


def credentials(connection: socket.socket) -> tuple[int, int, int]:
    """Return the pid, uid and gid of the process that connected to a unix socket (SO_PEERCRED, unix(7)). That
    process may have exited since, and its pid been reused.
    """
    return _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))


def peer_of(connection: socket.socket) -> SocketPeer:
    """Identify the process at the other end of a connection.

    :raises UnknownPeerError: it has ended, or is outside our pid namespace.
    """
    pid, uid, gid = credentials(connection)
    try:
        peer = SocketPeer(pid, procfs.read_stat(pid).starttime, uid, gid, _groups(connection))
        if not _still_has_pid(connection, pid):
            raise UnknownPeerError()
    except (OSError, procfs.ProcessGoneError) as error:
        raise UnknownPeerError(evidence=[f"pid {pid}: {error}"]) from error
    peer.confirm()
    return peer


def _groups(connection: socket.socket) -> tuple[int, ...]:
    """Return the supplementary groups of the process that connected to a unix socket. This uses ctypes,
    because Python's getsockopt has room for only 256 groups.
    """
    groups = (ctypes.c_uint32 * os.sysconf("SC_NGROUPS_MAX"))()
    size = ctypes.c_uint32(ctypes.sizeof(groups))
    status = LIBC.getsockopt(
        connection.fileno(), socket.SOL_SOCKET, _SO_PEERGROUPS, groups, ctypes.byref(size)
    )
    check(status, "SO_PEERGROUPS")
    return tuple(groups[: size.value // ctypes.sizeof(ctypes.c_uint32)])


def _still_has_pid(connection: socket.socket, pid: int) -> bool:
    """Return whether `pid` still is the process that has connected, and has not been reused."""
    try:
        pidfd = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise
        # Before Linux 6.5, check instead that the process holds the other end of the connection. The lookup
        # gets its own thread, because it changes the thread's network namespace.
        with ThreadPoolExecutor(1) as thread:
            other_end = f"socket:[{thread.submit(_other_end, connection).result()}]"
        return any(descriptor.target == other_end for descriptor in procfs.descriptors(pid))
    try:
        exit_poll = select.poll()
        exit_poll.register(pidfd, select.POLLIN)
        return not exit_poll.poll(0)
    finally:
        os.close(pidfd)


def _other_end(connection: socket.socket) -> int:
    """Return the inode of the caller's socket (sock_diag(7)); 0 if it is closed.

    This leaves the thread in the caller's network namespace, to which both ends belong (net/unix/af_unix.c,
    unix_stream_connect).
    """
    namespace_fd = fcntl.ioctl(connection, _SIOCGSKNS)
    try:
        setns(namespace_fd)
    finally:
        os.close(namespace_fd)

    own_inode = os.fstat(connection.fileno()).st_ino
    query = _DIAG_QUERY.pack(socket.AF_UNIX, _ALL_STATES, own_inode, _UDIAG_SHOW_PEER, _NO_COOKIE)
    header = _NETLINK_HEADER.pack(_NETLINK_HEADER.size + len(query), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + query)
        reply = kernel.recv(256).ljust(_DIAG_REPLY.size, b"\0")
    kind, attribute, inode = _DIAG_REPLY.unpack_from(reply)
    names_peer = kind == _SOCK_DIAG_BY_FAMILY and attribute == _UNIX_DIAG_PEER
    return int(inode) if names_peer else 0


def serve(path: Path, start_handler: HandlerStarter, limits: SocketLimits) -> None:
    """Listen on a SOCK_SEQPACKET socket until this process ends. Returns once it listens.

    :raises SocketError, UntrustedPathError: it can't listen there.
    """
    listener = listen(path)
    arguments = (listener, start_handler, limits)
    threading.Thread(target=_accept, args=arguments, name=path.name, daemon=True).start()


def handler_command(module: str, death: signal.Signals = signal.SIGKILL) -> tuple[str, ...]:
    """Return the command line that runs `module` for a connection, whose descriptor is to be appended.

    :param death: the signal that it gets when this process ends.
    """
    return python_module(__name__, os.getpid(), int(death), module)


def listen(path: Path) -> socket.socket:
    """Return a listening SOCK_SEQPACKET socket to which all users may connect."""
    try:
        return _listen(path.absolute())
    except OSError as error:
        why = "another agent does" if isinstance(error, BlockingIOError) else error.strerror or str(error)
        raise SocketError(path=path, why=why) from error


def _listen(path: Path) -> socket.socket:
    with trusted_paths.open_path(path.parent, make=0o755) as folder:
        # Whoever can write the folder could replace the socket, and pose as the agent.
        writers = other_writers(folder.stat)
        if writers:
            raise UntrustedPathError(path=path.parent, why=f"{writers} can write it")
        check_parents(path.parent)
        socket_path = folder.path / path.name
        # The lock is held until this process ends.
        lock = os.open(f"{socket_path}.lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # We hold the lock, so an existing socket is that of an agent that has ended.
        if socket_path.is_socket():
            socket_path.unlink()
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(str(socket_path))
        socket_path.chmod(0o666)
    listener.listen(128)
    return listener


def _accept(listener: socket.socket, start_handler: HandlerStarter, limits: SocketLimits) -> None:
    # Late, because clients import this module too.
    from cw_snapshot.coordinator.node.quotas.connections import ConnectionServer

    ConnectionServer(start_handler, limits, credentials).serve(listener)


def die_with(parent: int, death: int) -> None:
    """Have the kernel send us the signal `death` when the thread that started this process ends
    (prctl(2)).
    """
    LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(death))
    if os.getppid() != parent:  # it has died before the prctl, so no signal will come
        os._exit(1)


if __name__ == "__main__":
    # The arguments are AGENT_PID SIGNAL MODULE FD, and MODULE is run with the last two as its argv.
    # Here and not between fork and exec, where a process with gRPC's threads must not run Python.
    die_with(int(sys.argv[1]), int(sys.argv[2]))
    forbid_core_dumps()
    del sys.argv[:3]
    os.set_inheritable(int(sys.argv[1]), False)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
