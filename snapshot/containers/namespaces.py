"""Containers: whether we run in one, and whether a job's mount namespace is safe to run criu in.

For a job of the host, criu runs as root in the job's mount namespace, whose mounts decide what root executes.
We enter one only if changing it requires root and it shows our own programs. For a container's job, criu
stays outside (docs/internals/containers.md).
"""

from __future__ import annotations

import fcntl
import os
import weakref
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from cw_snapshot._system.libc import enter_mount_namespace
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.mounts import Mount, parse_mounts
from cw_snapshot.snapshot.kernel.procfs import PROC
from cw_snapshot.snapshot.native import plugin_dir
from cw_snapshot.snapshot.runtimes.container import SANDBOX, Container

REQUIRED_PRIVILEGES = "CAP_SYS_ADMIN, CAP_SYS_PTRACE, CAP_NET_ADMIN, CAP_SYS_TIME and no seccomp profile"
"""What a container needs for cw-snapshot to work inside."""

_NS_GET_USERNS, _NS_GET_OWNER_UID = 0xB701, 0xB704
"""ioctl_nsfs(2)."""
_HOST_PIDS = 0xEFFFFFFC
"""Inode of the initial pid namespace (linux/proc_ns.h, PROC_PID_INIT_INO)."""
_SYSTEM = (
    *(f"{top}/{name}" for top in ("", "/usr", "/usr/local") for name in ("bin", "sbin", "lib", "lib64")),
    *(f"/etc/{name}" for name in ("ld.so.cache", "ld.so.preload", "nsswitch.conf", "alternatives", "criu")),
)
"""The system's programs and libraries, and the files that say which of them are loaded."""


def running_in_container() -> bool:
    """Whether this command runs in a container.

    It does if it runs below the host's pid namespace (Docker, Kubernetes), or with a different root from pid
    1 (enroot, Apptainer, `hostPID`). Files such as /.dockerenv prove nothing: machines built from images have
    them too.
    """

    def root(pid: str) -> list[tuple[int, str]]:
        mounts = parse_mounts((PROC / pid / "mountinfo").read_bytes())
        return [(m.device, m.source) for m in mounts if m.point == "/"][-1:]

    if procfs.own_pid_namespace() != _HOST_PIDS:
        return True
    with suppress(OSError):
        return root("self") != root("1")
    return False


def root_identity() -> str:
    """Identify our root folder by its file system id and inode."""
    return f"{os.statvfs('/').f_fsid:x}:{Path('/').stat().st_ino}"


def root_of(pid: int, container: Container) -> ContainerRoot:
    """The root folder of a container's process. A user has chosen a sandbox's mounts even if the process is
    in our user namespace: after a restore, or with a setuid runtime."""
    root = ContainerRoot(pid, container.upper)
    if container.runtime == SANDBOX and (user := rights.of_process(pid)).uid:
        root.user = user.uid, user.gid, list(user.groups)
    return root


def has_nodes_root(pid: int) -> bool:
    """Whether a process has our root folder, or that of pid 1."""
    theirs = (PROC / str(pid) / "root").stat()
    with suppress(PermissionError):
        return any(os.path.samestat(theirs, root.stat()) for root in (Path("/"), PROC / "1/root"))
    return False


def untrusted_namespace_finding(pid: int, why: str) -> Finding:
    """The finding about a job whose namespaces we don't enter."""
    return Finding(
        "container",
        Severity.REFUSAL,
        "the job runs in a container or sandbox that can't be taken from outside, even with --force",
        f"pid {pid}: {why}",
        "start it with `cw-snapshot run` inside the container and take it there; "
        f"that needs {REQUIRED_PRIVILEGES}",
    )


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
        """The path by which our children open it."""
        return PROC / str(os.getpid()) / "fd" / str(self._fd)

    def fileno(self) -> int:
        return self._fd

    def contains(self, pid: int) -> bool:
        """Whether a process is in it now."""
        return os.fstat(self._fd).st_ino == procfs.namespace(pid, self.kind)

    @property
    def is_ours(self) -> bool:
        return self.contains(os.getpid())


class UserNamespace(Namespace):
    """A user namespace. Its creator is root inside and can set up namespaces of every other kind."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid, "user")

    def why_untrusted(self) -> str | None:
        """Why criu must not dump what lives there; None if it may."""
        if self.is_ours:
            return None
        uid = int.from_bytes(fcntl.ioctl(self._fd, _NS_GET_OWNER_UID, bytes(4)), "little")
        return f"it is in another user namespace, made by uid {uid}"


class MountNamespace(Namespace):
    """Decides which programs and libraries criu's paths lead to."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid, "mnt")

    def why_untrusted(self) -> str | None:
        """Why root must not run programs there; None if it may. What can't be checked is foreign."""
        if self.is_ours:
            return None
        try:
            with ExitStack() as opened:
                return self._difference(opened)
        except OSError as error:
            return f"its mount namespace can't be examined (needs CAP_SYS_ADMIN, CAP_SYS_CHROOT): {error}"

    def is_root_of(self, pid: int) -> bool:
        """Whether the namespace's root folder is a process's, too."""
        with ExitStack() as opened, ThreadPoolExecutor(1) as thread:
            root, _ = thread.submit(self._open_inside, opened).result()
            return os.path.samestat(os.fstat(root), (PROC / str(pid) / "root").stat())

    def _difference(self, opened: ExitStack) -> str | None:
        owner = _close_later(opened, fcntl.ioctl(self._fd, _NS_GET_USERNS))
        if os.fstat(owner).st_ino != procfs.namespace(os.getpid(), "user"):
            return "its mounts belong to another user namespace"
        with ThreadPoolExecutor(1) as thread:
            root, table = thread.submit(self._open_inside, opened).result()
        with os.fdopen(table, "rb", closefd=False) as file:
            mounts = parse_mounts(file.read())
        for path in _paths_to_compare(mounts):
            if _identity(f".{path}", root) != _identity(path, None):
                return "it has another root folder" if path == "/" else f"its {path} is not ours"
        return None

    def _open_inside(self, opened: ExitStack) -> tuple[int, int]:
        """Descriptors of the namespace's root and mountinfo; /proc/PID shows only what a chroot leaves.

        The calling thread stays in the namespace (setns(2)): it must import nothing, and end afterwards.
        """
        thread = _close_later(opened, os.open(PROC / "thread-self", os.O_PATH))
        enter_mount_namespace(self._fd)
        root = _close_later(opened, os.open("/", os.O_PATH))
        return root, _close_later(opened, os.open("mountinfo", os.O_RDONLY, dir_fd=thread))


def _close_later(opened: ExitStack, fd: int) -> int:
    opened.callback(os.close, fd)
    return fd


def _paths_to_compare(mounts: Iterable[Mount]) -> list[str]:
    """What criu may execute or load, the folders that lead there, and the mounts within; parents first."""
    criu = find_criu()
    places = {criu.binary, plugin_dir(), *map(Path, _SYSTEM), *([criu.loader.parent] if criu.loader else [])}
    places = {name for place in places for name in (place.absolute(), place.resolve())}
    within = tuple(f"{place}/" for place in places)
    paths = {str(path) for place in places for path in (place, *place.parents)}
    return sorted(paths | {mount.point for mount in mounts if mount.point.startswith(within)})


def _identity(path: str, root: int | None) -> tuple[int, int] | None:
    try:
        found = os.lstat(path, dir_fd=root)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return found.st_dev, found.st_ino
