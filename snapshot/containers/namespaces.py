"""Holding a process's namespaces open, and detecting whether we run in a container ourselves.

Mount namespaces are checked in mount_checks.py.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.kernel.procfs import PROC
from cw_snapshot.snapshot.runtimes.container import SANDBOX, SLURM, Container

REQUIRED_PRIVILEGES = "CAP_SYS_ADMIN, CAP_SYS_PTRACE, CAP_NET_ADMIN, CAP_SYS_TIME and no seccomp profile"
"""The privileges that a container needs for cw-snapshot to work inside it, worded for error messages."""

_NS_GET_OWNER_UID = 0xB704
"""The ioctl that returns the uid of a user namespace's creator (ioctl_nsfs(2))."""
_HOST_PIDS = 0xEFFFFFFC
"""Inode of the initial pid namespace (linux/proc_ns.h, PROC_PID_INIT_INO)."""


def running_in_container() -> bool:
    """Return whether this command runs in a container.

    It does if it runs below the host's pid namespace (Docker, Kubernetes), or with a different root from pid
    1 (enroot, Apptainer, `hostPID`). Files such as /.dockerenv prove nothing: machines built from images have
    them too.
    """

    def root_mount(pid: str) -> tuple[int, str] | None:
        mounts = parse_mounts((PROC / pid / "mountinfo").read_bytes())
        at_root = [(mount.device, mount.source) for mount in mounts if mount.point == "/"]
        return at_root[-1] if at_root else None  # the last one covers the others

    if procfs.own_pid_namespace() != _HOST_PIDS:
        return True
    with suppress(OSError):
        return root_mount("self") != root_mount("1")
    return False


def root_identity() -> str:
    """Return a string that identifies this process's root folder: its file system id and inode. A restore
    compares it with the one recorded at the take.
    """
    return f"{os.statvfs('/').f_fsid:x}:{Path('/').stat().st_ino}"


def root_of(pid: int, container: Container) -> ContainerRoot:
    """Open the root folder of a process in a container, through which we access the container's files.

    If an ordinary user made the container, we access its files with that user's ids, because the user chose
    its mounts. That holds even if the process is in our user namespace, as it is after a restore or with a
    setuid runtime.
    """
    root = ContainerRoot(pid, container.upper)
    root.is_nodes = container.runtime == SLURM
    if container.task:
        root.task_began_ns = container.task.began_ns
        root.is_apptainers = container.task.container > 0
    if container.runtime == SANDBOX:
        user = rights.of_process(pid)
        if user.uid != 0:
            root.user = user.uid, user.gid, list(user.groups)
    return root


class Namespace:
    """A namespace of a process, held open as long as this object lives: the namespace that was
    checked is the one that is entered, even if the process moves to another meanwhile.

    :param kind: its name in /proc/PID/ns.
    :raises OSError: the process is gone, or we may not inspect it.
    """

    def __init__(self, pid: int, kind: str) -> None:
        self.kind = kind
        self._fd = os.open(PROC / str(pid) / "ns" / kind, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self._fd)

    @property
    def path(self) -> Path:
        """The path by which our child processes can open the namespace."""
        return PROC / str(os.getpid()) / "fd" / str(self._fd)

    def fileno(self) -> int:
        return self._fd

    def contains(self, pid: int) -> bool:
        """Return whether a process is in this namespace now."""
        return os.fstat(self._fd).st_ino == procfs.namespace(pid, self.kind)

    @property
    def is_ours(self) -> bool:
        return self.contains(os.getpid())


class UserNamespace(Namespace):
    """A job's user namespace, held open so that we can check it. One that differs from ours is untrusted: its
    creator is root inside, and can set up mounts and other namespaces that criu would enter.
    """

    def __init__(self, pid: int) -> None:
        super().__init__(pid, "user")

    def why_untrusted(self) -> str | None:
        """Return why criu must not dump the processes in this namespace; None if it may."""
        if self.is_ours:
            return None
        uid = int.from_bytes(fcntl.ioctl(self._fd, _NS_GET_OWNER_UID, bytes(4)), "little")
        return f"the process is in another user namespace, made by uid {uid}"
