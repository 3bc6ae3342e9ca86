"""Containers that no runtime of root's vouches for. Only the kernel's word counts here."""

from __future__ import annotations

import fcntl
import os
import sys
from contextlib import ExitStack, suppress
from itertools import takewhile

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.runtimes import mounts
from cw_snapshot.snapshot.runtimes.container import SANDBOX, Container, Volume

_NS_GET_PARENT, _NS_GET_OWNER_UID = 0xB702, 0xB704
"""ioctl_nsfs(2)."""


def place(pid: int) -> tuple[int, int, int]:
    """Identifies a process's user namespace and root folder."""
    root = (PROC / str(pid) / "root").stat()
    return procfs.namespace(pid, "user"), root.st_dev, root.st_ino


def _is_at(pid: int, wanted: tuple[int, int, int]) -> bool:
    with suppress(OSError, ProcessGoneError):
        return place(pid) == wanted
    return False


def of_pid(pid: int) -> Container | None:
    """The sandbox of a process whose :func:`place` is not ours. None for a plain chroot, and for a process of
    the host as seen from a pod."""
    there, creator = place(pid), _creator(pid)
    # The link gives the path from the root of the process's mount namespace.
    if creator is None and (os.readlink(f"/proc/{pid}/root") != "/" or _is_at(1, there)):
        return None
    first = procfs.read_stat([pid, *takewhile(lambda p: _is_at(p, there), procfs.ancestors(pid))][-1])
    name = f"{first.pid}-{first.starttime}"
    volumes = (
        Volume(point, mount.source, mount.read_only)
        for point, mount in sorted(mounts.of(first.pid).items())
        if not mounts.is_runtimes_own(point) and (mount.kind, mount.source) != ("tmpfs", "/")
    )
    return Container(
        SANDBOX,
        name,
        name,
        first.pid,
        uid=_starter(first) if creator is None else creator,
        volumes=tuple(volumes),
        own_network=procfs.namespace(first.pid, "net") != procfs.namespace(os.getpid(), "net"),
    )


def _creator(pid: int) -> int | None:
    """Who made the outermost user namespace between us and a process; an inner one may be the work of a
    subordinate uid. None if the process is in ours."""
    ours, uid = procfs.namespace(os.getpid(), "user"), None
    with ExitStack() as opened:
        fd = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY)
        opened.callback(os.close, fd)
        while os.fstat(fd).st_ino != ours:
            uid = int.from_bytes(fcntl.ioctl(fd, _NS_GET_OWNER_UID, bytes(4)), sys.byteorder)
            fd = fcntl.ioctl(fd, _NS_GET_PARENT)
            opened.callback(os.close, fd)
    return uid


def _starter(first: procfs.Stat) -> int:
    """The user of a sandbox without a user namespace, which root or a setuid program made. If root is the
    parent (slurmstepd), only the first process tells; to lie, that must have been the host's root."""
    uids = (int(procfs.status(pid)["Uid"].split()[0]) for pid in (first.ppid, first.pid) if pid)
    return next(filter(None, uids), 0)
