"""Temporarily forbidding everybody, including root, to follow symbolic links on the mounts of one mount
namespace (the mount option nosymfollow).
"""

from __future__ import annotations

import ctypes
import struct
from concurrent.futures import ThreadPoolExecutor

from cw_snapshot._system.libc import LIBC, check, enter_mount_namespace
from cw_snapshot.snapshot.kernel.procfs import PROC

_MOUNT_SETATTR = 442
_NOSYMFOLLOW = 0x200000
"""MOUNT_ATTR_NOSYMFOLLOW, which mount_setattr(2) knows since Linux 5.14."""
RECURSIVE = 0x8000  # AT_RECURSIVE
_NOFOLLOW = 0x100  # AT_SYMLINK_NOFOLLOW


def available() -> bool:
    """Return whether the kernel can ban following symbolic links on a mount. The probe needs no real mount,
    because mount_setattr(2) checks the attribute before the path.
    """
    try:
        set_on_mount(b"", 0, ban=True)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def apply(pid: int, *, ban: bool) -> None:
    """Ban or allow following symbolic links on all of a process's mounts but /proc. Its mount namespace must
    be one that we made.

    :raises OSError: the process has exited.
    """

    def apply_in_namespace(namespace_fd: int) -> None:
        enter_mount_namespace(namespace_fd)
        set_on_mount(b"/", RECURSIVE, ban=ban)
        set_on_mount(b"/proc", _NOFOLLOW, ban=False)

    with (PROC / str(pid) / "ns/mnt").open("rb") as file, ThreadPoolExecutor(1) as thread:
        thread.submit(apply_in_namespace, file.fileno()).result()


def set_on_mount(path: bytes, flags: int, *, ban: bool) -> None:
    """Ban or allow links on the mount at an absolute path in this thread's namespace (mount_setattr(2))."""
    to_set = _NOSYMFOLLOW if ban else 0
    to_clear = 0 if ban else _NOSYMFOLLOW
    change = struct.pack("=4Q", to_set, to_clear, 0, 0)  # struct mount_attr
    check(LIBC.syscall(_MOUNT_SETATTR, -1, path, flags, change, ctypes.c_size_t(len(change))))
