"""Reconnects a restored job's unix datagram sockets to receivers outside the job, such as syslog or a statsd
agent.

criu would connect them as root, and fail where nothing listens. We let it restore them unconnected, and then
connect each with the rights of the process that holds it. If that fails, the job's sends on that socket fail,
as they do when the receiver stops.

The receiver's path is resolved in the job's root, by a thread that has the uid, groups and capabilities of
that process, but not its security label.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.access import roots
from cw_snapshot.snapshot.kernel.access.credentials import Credentials
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path, resolve
from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.network.unix.borrowed import borrow
from cw_snapshot.snapshot.network.unix.peer_images import EXTERNAL

_CAPABILITY_VERSION_3 = 0x20080522
_CAPABILITIES = struct.Struct("=6I")
"""The layout of the data of capset(2): the low words of the effective, permitted and inheritable sets, then
their high words.
"""


def paths(folder: Path) -> list[str]:
    """Return the absolute paths of the outside sockets to which the job's datagram sockets are connected."""
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    return [
        diag.path_of(entry.usk.name)
        for entry in entries
        if entry.usk.uflags & EXTERNAL and entry.usk.name[:1] == b"/"
    ]


def disconnect(folder: Path) -> dict[int, bytes]:
    """Edit criu's images so that unix datagram sockets which were connected to a socket outside the job are
    restored unconnected. Returns the address (path or abstract name) that each was connected to, by its id in
    files.img.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    outside = {entry.usk.ino: bytes(entry.usk.name) for entry in entries if entry.usk.uflags & EXTERNAL}
    names = {}
    for entry in entries:
        if entry.HasField("usk") and entry.usk.peer in outside:
            names[entry.id] = outside[entry.usk.peer]
            entry.usk.peer = 0
    if outside:
        images.store(folder / "files.img", [entry for entry in entries if not entry.usk.uflags & EXTERNAL])
    return names


def reconnect(
    folder: Path, names: Mapping[int, bytes], pids: Mapping[int, int], root: Root, owner: Credentials | None
) -> list[str]:
    """Connect the job's restored unix datagram sockets to their peers outside the job, while criu still keeps
    the processes stopped. Returns a message for the user about each peer that can't be reached.

    :param names: each peer's address, by the id of the job's socket in files.img (from :func:`disconnect`).
    :param pids: each process's pid in this process's pid namespace, by its pid in the images.
    :param owner: the job's owner. Groups that the owner has left since the take are not used for connecting.
    """
    if not names:
        return []
    unconnected = dict(names)
    notes = []
    for ns_pid, fd, file_id in _descriptors(folder, pids):
        # Several descriptors may share a socket, which is connected only once.
        name = unconnected.pop(file_id, None)
        if name is not None:
            # The tasks are still root's: criu gives them their credentials last (criu/cr-restore.c).
            (core,) = images.load(folder / f"core-{ns_pid}.img", "core", "core_entry")
            creds = core.thread_core.creds
            if owner:
                _drop_former_groups(creds, owner)
            try:
                with borrow(pids[ns_pid], fd) as end, ThreadPoolExecutor(1) as thread:
                    thread.submit(_connect, end, name, creds, root).result()
            except OSError as error:
                notes.append(
                    f"{diag.name_text(name)} can't be reached ({error.strerror}): what the job sends to "
                    "that socket fails until the job connects again"
                )
    return sorted(set(notes))


def _drop_former_groups(creds: Any, owner: Credentials) -> None:
    """Remove from a process's saved credentials the groups that the job's owner has left since the take."""
    if owner.uid == 0 or creds.fsuid != owner.uid:
        return
    present_groups = {owner.gid, *owner.groups}
    creds.groups[:] = present_groups.intersection(creds.groups)
    if creds.fsgid not in present_groups:
        creds.fsgid = owner.gid


def _descriptors(folder: Path, pids: Iterable[int]) -> Iterator[tuple[int, int, int]]:
    for ns_pid in pids:
        if images.has_memory(folder, ns_pid):
            yield from (
                (ns_pid, descriptor.fd, descriptor.id) for descriptor in images.descriptors(folder, ns_pid)
            )


def _connect(end: socket.socket, name: bytes, creds: Any, root: Root) -> None:
    """Connect a socket with a process's credentials. Call it in a thread of its own, because it drops our
    rights for good.
    """
    if name[:1] == b"\0":
        end.connect(name)  # in the socket's own network namespace; it has no permissions (unix(7))
        return
    path = diag.path_of(name)
    if not path.startswith("/"):
        raise OSError(0, "the socket's path is relative to an unknown folder")
    roots.act_as(creds.fsuid, creds.fsgid, creds.groups)
    _limit_capabilities(creds.cap_eff)
    with open_path(resolve(path, root), root) as receiver:
        end.connect(str(receiver.path))


def _limit_capabilities(allowed: Sequence[int]) -> None:
    """Reduce this thread's effective capabilities to `allowed`. A container's root has our uid, but not our
    capabilities.
    """
    header = ctypes.create_string_buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0))
    sets = ctypes.create_string_buffer(_CAPABILITIES.size)
    check(LIBC.capget(header, sets))
    words = list(_CAPABILITIES.unpack(sets.raw))
    low, high = [*allowed, 0, 0][:2]  # a missing word allows nothing
    words[0] &= low
    words[3] &= high
    check(LIBC.capset(header, _CAPABILITIES.pack(*words)))
