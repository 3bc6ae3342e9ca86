"""Describes sandboxes: containers such as bubblewrap's or enroot's, which no runtime running as root manages.
Their users could forge any record of them, so only what the kernel reports is used.
"""

from __future__ import annotations

import fcntl
import os
import re
import sys
from contextlib import ExitStack, suppress

from cw_snapshot.snapshot.kernel import mounts, procfs
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.runtimes.bundles import program_of
from cw_snapshot.snapshot.runtimes.container import SANDBOX, Container, Volume
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

# The ioctls that return a user namespace's parent, and the uid that created it (ioctl_nsfs(2)).
_NS_GET_PARENT = 0xB702
_NS_GET_OWNER_UID = 0xB704


def identity(pid: int) -> tuple[int, int, int]:
    """Return a value that identifies a process's user namespace and root folder."""
    root = (PROC / str(pid) / "root").stat()
    return procfs.namespace(pid, "user"), root.st_dev, root.st_ino


def _has_identity(pid: int, wanted: tuple[int, int, int]) -> bool:
    with suppress(OSError, ProcessGoneError):
        return identity(pid) == wanted
    return False


def of_pid(pid: int) -> Container | None:
    """Describe the sandbox (bubblewrap, enroot and the like) of a process whose user namespace or root folder
    differs from ours. Returns None for a plain chroot, and for a process of the host as seen from a pod.
    """
    pid = placeholder_of(pid) or pid
    sandbox_identity = identity(pid)
    creator = creator_of(pid)
    if creator is None:
        # A plain chroot: this link gives the path from the root of the process's mount namespace.
        if os.readlink(f"/proc/{pid}/root") != "/":
            return None
        # A process of the host: it differs from us only because we run in a pod.
        if _has_identity(1, sandbox_identity):
            return None

    first_pid = pid
    for ancestor in procfs.ancestors(pid):
        if not _has_identity(ancestor, sandbox_identity):
            break
        first_pid = ancestor
    first = procfs.read_stat(first_pid)
    name = f"{first.pid}-{first.starttime}"
    return Container(
        SANDBOX,
        name,
        name,
        first.pid,
        uid=_starting_uid(first) if creator is None else creator,
        volumes=_volumes(first.pid),
        own_network=procfs.namespace(first.pid, "net") != procfs.namespace(os.getpid(), "net"),
    )


def placeholder_of(pid: int) -> int | None:
    """If a process belongs to a job that was restored into a sandbox (bubblewrap, enroot and the like),
    return the pid of the process that keeps that sandbox alive; else None.

    Such a job runs outside the sandbox's user namespace, so its namespaces don't lead there. Instead its
    cw-init, which runs as root, holds a pidfd of that process.
    """
    for candidate in (pid, *procfs.ancestors(pid)):
        with suppress(PermissionError):
            # Anybody can start a program of that name, so believe only root's.
            if program_of(candidate) != "cw-init" or procfs.status(candidate)["Uid"].split()[0] != "0":
                continue
            options = (PROC / str(candidate) / "cmdline").read_bytes().partition(b"\0--\0")[0]
            fd = re.search(rb"\0--placeholder[=\0](\d+)", options)
            if fd:
                fdinfo = procfs.fdinfo(candidate, int(fd[1]))  # a pidfd's has the line `Pid: NUMBER`
                return int(fdinfo.partition("\nPid:")[2].partition("\n")[0])
    return None


def _volumes(pid: int) -> tuple[Volume, ...]:
    """Return the host's files and folders that are mounted into a sandbox (bubblewrap, enroot and the like)
    at its user's request. Mounts below one of them are left out: they come along with a recursive bind mount,
    and differ between nodes.
    """
    volumes: list[Volume] = []
    for point, mount in sorted(mounts.visible_to(pid).items()):
        if any(point.startswith(f"{volume.destination}/") for volume in volumes):
            continue
        is_whole_tmpfs = mount.kind == "tmpfs" and mount.source == "/"
        if not is_runtime_mount(point) and not is_whole_tmpfs:
            volumes.append(Volume(point, mount.source, mount.read_only))
    return tuple(volumes)


def creator_of(pid: int) -> int | None:
    """Return the uid of the user who created a process's user namespace; None if the process is in ours. Of
    nested namespaces, the outermost below ours counts, since an inner one may have been created by one of
    that user's subordinate uids.
    """
    our_namespace = procfs.namespace(os.getpid(), "user")
    uid = None
    with ExitStack() as opened:
        fd = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY)
        opened.callback(os.close, fd)
        while os.fstat(fd).st_ino != our_namespace:
            uid = int.from_bytes(fcntl.ioctl(fd, _NS_GET_OWNER_UID, bytes(4)), sys.byteorder)
            fd = fcntl.ioctl(fd, _NS_GET_PARENT)
            opened.callback(os.close, fd)
    return uid


def _starting_uid(first: procfs.ProcessStat) -> int:
    """Return the uid of the user who owns a sandbox that has no user namespace, because root or a setuid
    program made it.

    That is the uid of the parent of the sandbox's first process. If that parent is root, as slurmstepd is, it
    is the uid of the first process itself, which only the host's root could have chosen.
    """
    for pid in (first.ppid, first.pid):
        if pid == 0:  # the parent is outside our pid namespace
            continue
        uid = int(procfs.status(pid)["Uid"].split()[0])
        if uid != 0:
            return uid
    return 0
