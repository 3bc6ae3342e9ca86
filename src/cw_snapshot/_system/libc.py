"""The C library, for system calls that Python does not wrap.

Importing this module loads ctypes, which slows a command's start. So modules that every command loads import
it only inside the functions that need it.
"""

from __future__ import annotations

import ctypes
import errno
import os

LIBC = ctypes.CDLL(None, use_errno=True)
"""The C library, loaded with ctypes. Call its functions directly, and pass the result to :func:`check` where
a failure is an error.
"""

CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000
_CLONE_FS = 0x200
_RENAME_NOREPLACE = 1
_PIDFD_GETFD = 438
"""The system call number of pidfd_getfd(2), which is the same on all architectures."""


def check(result: int, what: str = "") -> int:
    """Return the result of a libc call, or raise OSError with this thread's errno if it is negative.

    :param what: is put before the errno's text in the message.
    """
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}" if what else os.strerror(number))
    return result


def setns(fd: int, flag: int = 0) -> None:
    """Move the calling thread into the namespace of a descriptor (setns(2)).

    :param flag: the CLONE_NEW* kind that the namespace must have; 0 accepts any.
    """
    check(LIBC.setns(fd, flag), "setns")


def enter_mount_namespace(fd: int) -> None:
    """Move the calling thread into a mount namespace for good.

    The thread no longer sees our files, so it must import nothing, and should end afterwards.
    """
    check(LIBC.unshare(_CLONE_FS), "unshare")  # threads share their root folder, which setns refuses
    setns(fd, CLONE_NEWNS)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Return a duplicate of another process's descriptor (pidfd_getfd(2))."""
    return check(LIBC.syscall(_PIDFD_GETFD, pidfd, fd, 0))


def rename_if_absent(folder: int, old: str, new: str) -> None:
    """Rename within an open folder (renameat2(2)). NFS can't refuse to replace, and does a plain rename.

    :raises FileExistsError: the new name exists.
    """
    result = LIBC.renameat2(folder, os.fsencode(old), folder, os.fsencode(new), _RENAME_NOREPLACE)
    if result < 0 and ctypes.get_errno() == errno.EINVAL:
        os.rename(old, new, src_dir_fd=folder, dst_dir_fd=folder)
    else:
        check(result, "renameat2")
