"""Reaching a container's root folder from outside the container.

None of our threads enters the container's mount namespace, because we still need our own files: Python
modules and the repository. We hold the container's root by a descriptor, and :mod:`.trusted_paths` walks from
there one name at a time. Never append a path to that root and open the result: the kernel would resolve the
container's absolute symbolic links against our root.

No link is followed, and a file is opened only after an `O_PATH` descriptor has shown it to be regular.
The files that a container has changed are read and written with openat2(2), which also refuses to enter
another mount. For a container in a user namespace, a thread with the user's file permissions does that work.
"""

from __future__ import annotations

import ctypes
import os
import struct
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel import architecture, procfs

_T = TypeVar("_T")
_OPENAT2 = 437
_SETGROUPS = 159 if architecture.ARM else 116
"""The number of the system call setgroups. We make it directly, because glibc's wrapper would change all
threads (nptl(7)).
"""
_CONFINED = 0x01 | 0x04 | 0x08
"""The flags that keep openat2(2) inside one folder and mount, and from following links: RESOLVE_NO_XDEV,
RESOLVE_NO_SYMLINKS and RESOLVE_BENEATH.
"""


class ContainerRoot:
    """The root folder of a container's process, held open as long as this object lives.

    :param upper: our path to the upper folder of its overlay, if it has one.
    :raises ProcessGoneError: the process has exited.
    """

    def __init__(self, pid: int, upper: Path | None = None) -> None:
        self.pid = pid
        self.upper = upper
        self.is_nodes = False
        """Whether it is the node's own root folder, as a Slurm task sees it. The creator sets this."""
        self.task_began_ns = 0
        """In the container of a Slurm task: when that task began, as a ctime. The creator sets this."""
        self.is_apptainers = False
        """Whether Apptainer has made that container, for this task alone."""
        try:
            self._fd = os.open(procfs.PROC / str(pid) / "root", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            weakref.finalize(self, os.close, self._fd)
            self.mountinfo = (procfs.PROC / str(pid) / "mountinfo").read_bytes()
        except (FileNotFoundError, ProcessLookupError) as error:
            raise procfs.ProcessGoneError(pid=pid) from error
        self.user: tuple[int, int, list[int]] | None = None
        """The process's uid, gid and groups, if it is in another user namespace than we are."""
        if procfs.namespace(pid, "user") != procfs.namespace(os.getpid(), "user"):
            status = procfs.status(pid)
            real_uid = int(status["Uid"].split()[0])
            real_gid = int(status["Gid"].split()[0])
            groups = [int(group) for group in status["Groups"].split()]
            self.user = (real_uid, real_gid, groups)

    def __fspath__(self) -> str:
        return f"/proc/self/fd/{self._fd}"


Root = Path | ContainerRoot
"""The folder that a job sees as `/`: a path, or a container's root held by a descriptor."""


def of_process(pid: int) -> Root:
    """Return the folder that a process sees as `/`, through which its own mounts are visible: a path in /proc
    if it is our root too, else a `ContainerRoot`. Raises OSError or ProcessGoneError if the process has
    exited.
    """
    process_root = procfs.PROC / str(pid) / "root"
    return process_root if process_root.samefile("/") else ContainerRoot(pid)


def has_nodes_files(root: Root) -> bool:
    """Return whether a job uses the node's libraries and folders, and not those of an image."""
    return not isinstance(root, ContainerRoot) or root.is_nodes


def pid_inside(root: Root) -> int:
    """Return the pid of a process in the job's mount and network namespaces: the container's process, or ours
    if the job is in no container.
    """
    return root.pid if isinstance(root, ContainerRoot) else os.getpid()


def open_beneath(folder: int, path: str, flags: int) -> int:
    """Open a relative path without following a link (ELOOP) or leaving the folder or its mount (EXDEV)."""
    open_how = struct.pack("=QQQ", flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0, _CONFINED)
    fd: int = LIBC.syscall(_OPENAT2, folder, os.fsencode(path), open_how, ctypes.c_size_t(len(open_how)))
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    return fd


def as_its_user(root: Root, work: Callable[[], _T]) -> _T:
    """Call `work`. If `root` is that of a container in another user namespace, do so with the file
    permissions of the container's user.

    There are two reasons not to act as root there. That user can mount any folder of the host anywhere in the
    container, and so could steer us to files that are closed to the user. And the container's tmpfs mounts
    refuse files of an unmapped uid such as ours (EOVERFLOW). `work` then runs in a separate thread, because a
    new fsuid clears a thread's parent-death signal (prctl(2)).
    """
    if not isinstance(root, ContainerRoot) or root.user is None:
        return work()
    uid, gid, groups = root.user

    def work_as_user() -> _T:
        act_as(uid, gid, groups)
        return work()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work_as_user).result()


def act_as(uid: int, gid: int, groups: Sequence[int]) -> None:
    """Switch the calling thread's fsuid, fsgid and groups to these, so that it accesses files as that user.
    It is not switched back.
    """
    failed = LIBC.syscall(_SETGROUPS, len(groups), (ctypes.c_uint * len(groups))(*groups))
    _set_ids(uid, gid)
    # setfsuid(2) reports no errors. A second call returns the ids that the first one left.
    if failed or _set_ids(uid, gid) != (uid, gid):
        raise PermissionError(f"acting as uid {uid} needs CAP_SETUID and CAP_SETGID")


def _set_ids(uid: int, gid: int) -> tuple[int, int]:
    """Set this thread's ids for file access, and return the former ones."""
    return LIBC.setfsuid(uid) & 0xFFFFFFFF, LIBC.setfsgid(gid) & 0xFFFFFFFF
