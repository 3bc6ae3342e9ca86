"""Wrappers for memfd and pidfd system calls, which a Python built for glibc 2.17 lacks even on a newer
system. conda's Python is one, and our self-contained bundle ships it.

Importing `cw_snapshot.errors` installs them (:func:`supply`), because every other package, and the API,
imports that one.
"""

from __future__ import annotations

import fcntl
import os
import signal

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_SEAL_GROW = 4
# The same on all architectures (include/uapi/asm-generic/unistd.h).
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434


def _libc(function: str, *arguments: int | bytes | None) -> int:
    import ctypes  # late: most commands never get here

    from cw_snapshot._system.libc import LIBC, check

    words = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    return check(LIBC[function](*words))


def _memfd_create(name: str, flags: int = _MFD_CLOEXEC) -> int:
    return _libc("memfd_create", os.fsencode(name), flags)


def _pidfd_open(pid: int, flags: int = 0) -> int:
    return _libc("syscall", _SYS_PIDFD_OPEN, pid, flags)


def _pidfd_send_signal(pidfd: int, sig: int, siginfo: None = None, flags: int = 0) -> None:
    _libc("syscall", _SYS_PIDFD_SEND_SIGNAL, pidfd, sig, siginfo, flags)


def supply() -> None:
    """Add `memfd_create`, `pidfd_open`, `pidfd_send_signal` and their constants to `os`, `fcntl` and
    `signal`, if this Python was built without them.
    """
    vars(os).setdefault("MFD_CLOEXEC", _MFD_CLOEXEC)
    vars(os).setdefault("MFD_ALLOW_SEALING", _MFD_ALLOW_SEALING)
    vars(fcntl).setdefault("F_ADD_SEALS", _F_ADD_SEALS)
    vars(fcntl).setdefault("F_SEAL_GROW", _F_SEAL_GROW)
    vars(os).setdefault("memfd_create", _memfd_create)
    vars(os).setdefault("pidfd_open", _pidfd_open)
    vars(signal).setdefault("pidfd_send_signal", _pidfd_send_signal)
