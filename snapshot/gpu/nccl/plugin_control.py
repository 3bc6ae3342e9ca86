"""Sends commands to our NCCL net plugin in a job's process (docs/internals/net-plugin.md). With
`kind="nccl"`, the functions address libcwnccl.so, our wrapper of NCCL, instead, and with `kind="step"` the
same-step hook.

Each library listens on an abstract unix socket in the process's network namespace. We find its name through
the process's descriptors, since the name stays the same after a restore, while pids and namespaces change.
Any user can bind such a name, and a job can answer anything. So we check which process listens, and limit the
time, size and JSON depth of answers.
"""

from __future__ import annotations

import json
import os
import re
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from cw_snapshot._system.libc import setns
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as

_ROW = re.compile(rb"^(?:\S+ +){3}(\S+) +(?:\S+ +){2}(\d+) (@cwsnap-([a-z]+)-\d{1,20})$", re.MULTILINE)
"""Matches the line of one of our control sockets in /proc/net/unix (proc_net(5)), and captures its flags,
inode, name and which of our libraries it belongs to. Other names there may hold any bytes.
"""
_LISTENS = b"00010000"
_MAX_ANSWER_BYTES = 4 << 20
"""The most bytes that we accept in one answer of our NCCL libraries in a job. It is enough for the net plugin
to report about 30,000 network paths to peers.
"""
_MAX_ANSWER_DEPTH = 8
_UCRED = struct.Struct("iII")


class PluginSilentError(CwError):
    """The net plugin or same-step hook of process {pid} does not answer: {why}

    Fix: check that the process is not stopped, wait until any take of the job has ended, and try again.
    """

    code = "plugin-silent"


class PluginRefusedError(CwError):
    """The net plugin or same-step hook of process {pid} refused "{line}": {why}

    Fix: remove the cause that it names, and try again. The job's log has more with NCCL_DEBUG=WARN.
    """

    code = "plugin-refused"


def control_socket(pid: int, kind: str = "net") -> str | None:
    """Return the name of the unix socket on which our NCCL net plugin takes commands in a process; None if
    the process does not use the plugin, or has exited.
    """
    inode_and_name = _find(pid, kind)
    if inode_and_name is None:
        return None
    _, name = inode_and_name
    return name


def processes_here() -> Iterator[int]:
    """Yield the processes that have our net plugin in this thread's network namespace."""
    rows = _ROW.findall(Path("/proc/thread-self/net/unix").read_bytes())
    inodes = {inode.decode() for flags, inode, _, kind in rows if (flags, kind) == (_LISTENS, b"net")}
    if not inodes:
        return
    for name in os.listdir("/proc"):
        with suppress(OSError):
            if name.isdecimal() and not inodes.isdisjoint(_sockets(int(name))):
                yield int(name)


def _find(pid: int, kind: str) -> tuple[str, str] | None:
    """Return the inode and name of the unix socket on which one of our NCCL libraries takes commands in a
    process, or None.
    """
    with suppress(OSError):
        rows = _ROW.findall(Path(f"/proc/{pid}/net/unix").read_bytes())
        candidates = [
            (flags, inode, name) for flags, inode, name, library in rows if library.decode() == kind
        ]
        if not candidates:
            return None
        held_inodes = set(_sockets(pid))
        # The listener first: connections that it has accepted have its name, and may close any moment.
        candidates.sort(key=lambda candidate: candidate[0] != _LISTENS)
        for _, inode, name in candidates:
            if inode.decode() in held_inodes:
                return inode.decode(), name.decode()
    return None


def _sockets(pid: int) -> Iterator[str]:
    """Yield the inodes of the sockets that a process holds."""
    folder = Path(f"/proc/{pid}/fd")
    for number in os.listdir(folder):
        with suppress(OSError):
            target = os.readlink(folder / number)
            if target.startswith("socket:["):
                yield target.removeprefix("socket:[").removesuffix("]")


def request(
    pid: int,
    line: str,
    patience: timedelta = timedelta(seconds=5),
    *,
    kind: str = "net",
    descriptors: Sequence[int] = (),
) -> dict[str, Any] | None:
    """Send one command to our NCCL net plugin in a process, and return its answer; None if the process has no
    plugin.

    :param patience: time limit for the whole answer.
    :param descriptors: open files that the process gets with the command.
    :raises PluginSilentError: there was no answer in time, or none that the plugin would give.
    :raises PluginRefusedError: the plugin refused and gave a reason.
    """
    inode_and_name = _find(pid, kind)
    if inode_and_name is None:
        return None
    # Use a separate thread, because it stays in the other namespace.
    with ThreadPoolExecutor(1) as thread:
        try:
            answer = thread.submit(_exchange, pid, *inode_and_name, line, patience, descriptors).result()
        except OSError as error:
            raise PluginSilentError(pid=pid, why=error.strerror or str(error)) from error
        except ValueError as error:
            raise PluginSilentError(pid=pid, why=str(error)) from error
    if "error" in answer:
        raise PluginRefusedError(pid=pid, line=line, why=str(answer["error"])[:200])
    return answer


def rdma_rails(pid: int) -> tuple[list[str], str] | None:
    """Return the names of the RDMA ports (rails) of our net plugin in a process, and the NCCL_IB_HCA that
    chose them; None if the process does not use the plugin's RDMA transport.

    :raises PluginSilentError: the plugin does not answer.
    """
    answer = request(pid, "stats")
    if answer is None or answer.get("transport") != "rdma":
        return None
    try:
        return [str(rail["nic"]) for rail in answer["nics"]], str(answer["hca"]).replace("\0", "")
    except (KeyError, TypeError):
        raise PluginSilentError(pid=pid, why="the plugin's answer does not list its rails (NICs)") from None


class PluginNic(NamedTuple):
    name: str
    ipv6: bool
    alive: bool


def interfaces(pid: int) -> list[PluginNic]:
    """Return the network interfaces of our net plugin in a process; none if it does not use the plugin.

    :raises PluginSilentError: the plugin does not answer.
    """
    answer = request(pid, "stats") or {"nics": []}
    try:
        return [
            PluginNic(str(nic["nic"]).replace("\0", ""), ":" in nic["address"], bool(nic["carrier"]))
            for nic in answer.get("control_nics", answer["nics"])
        ]
    except (KeyError, TypeError):
        raise PluginSilentError(pid=pid, why="the plugin's answer does not list its NICs") from None


def _exchange(
    pid: int, inode: str, name: str, line: str, patience: timedelta, descriptors: Sequence[int]
) -> dict[str, Any]:
    namespace = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        if os.fstat(namespace).st_ino != Path("/proc/thread-self/ns/net").stat().st_ino:
            setns(namespace)
    except OSError as error:
        raise OSError(error.errno, "the process's network namespace can't be entered") from None
    finally:
        os.close(namespace)

    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        deadline = time.monotonic() + patience.total_seconds()
        connection.settimeout(patience.total_seconds())
        call_as(_known_user(pid), lambda: connection.connect("\0" + name[1:]))

        # Anybody can bind this name, so check that the listening process holds the job's socket. SO_PEERCRED
        # names the process that called listen(2), from which `pid` may have inherited the socket (unix(7)).
        peer, uid, _ = _UCRED.unpack(
            connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        )
        if not peer or inode not in _sockets(peer):
            raise ValueError(f"another process (pid {peer}, uid {uid}) listens on {name}")

        command = line.encode() + b"\n"
        # The descriptors travel with the command's first byte.
        sent = socket.send_fds(connection, [command[:1]], descriptors) if descriptors else 0
        connection.sendall(command[sent:])
        return parse_answer(_read_line(connection, deadline) or b'{"error": "it closed the connection"}')


def _known_user(pid: int) -> Credentials | None:
    """Return whom to connect as. Our libraries serve only root and their own user, and in a rootless sandbox
    our root has no uid.
    """
    if Path(f"/proc/{pid}/ns/user").samefile("/proc/self/ns/user"):
        return None
    process_rights = rights.of_process(pid)
    return Credentials(process_rights.uid, process_rights.gid)


def _read_line(connection: socket.socket, deadline: float) -> bytes:
    line = bytearray()
    while True:
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0:
            raise TimeoutError("timed out")
        connection.settimeout(seconds_left)
        piece, newline, _ = connection.recv(1 << 16).partition(b"\n")
        line += piece
        if len(line) > _MAX_ANSWER_BYTES:
            raise ValueError(f"the plugin sent more than {_MAX_ANSWER_BYTES >> 20} MiB")
        if newline or not piece:
            return bytes(line)


def parse_answer(line: bytes) -> dict[str, Any]:
    """Parse one line from our NCCL net plugin as a JSON object.

    :raises ValueError: the line is not a JSON object, or is nested deeper than any of the plugin's.
    """
    too_deep = ValueError(f"the plugin sent JSON nested more than {_MAX_ANSWER_DEPTH} deep")
    try:
        answer = json.loads(line)
    except RecursionError:
        raise too_deep from None
    except ValueError:
        answer = None
    if not isinstance(answer, dict):
        raise ValueError("the plugin's answer is not a JSON object")
    level: list[Any] = [answer]
    for _ in range(_MAX_ANSWER_DEPTH):
        children: list[Any] = []
        for container in level:
            children.extend(container.values() if isinstance(container, dict) else container)
        level = [child for child in children if isinstance(child, dict | list)]
    if level:
        raise too_deep
    return answer
