"""Resource limits (setrlimit(2)): this command raises its own, while the jobs it starts keep the caller's."""

from __future__ import annotations

import ctypes
import resource
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from cw_snapshot._system.libc import LIBC
from cw_snapshot.errors import CwError, ExitCode

_MIN_DESCRIPTORS = 1024
_callers_soft: int | None = None
"""The soft limit on open descriptors (RLIMIT_NOFILE) that this command was started with. It is saved when we
raise the limit, so that jobs can be started with the original.
"""
_callers_core: int | None = None
"""The soft limit on core dumps (RLIMIT_CORE) that this command was started with. It is saved when we lower
the limit, so that jobs can be started with the original.
"""
_NO_CORE = 1
"""A core limit of 1 byte. Unlike 0, it also stops dumps that core_pattern pipes to a program
(fs/coredump.c).
"""
_PR_SET_DUMPABLE = 4
_STARTING = threading.Lock()
"""The lock that serialises job starts, which change the resource limits for a moment: limits belong to the
whole process, and an agent starts jobs from several threads.
"""


class LimitsTooLowError(CwError):
    """The resource limits of this command are too low; nothing was touched.

    Fix: run `ulimit -Hn 1048576` and `ulimit -f unlimited` in the shell that starts the command. For a
    systemd service, raise LimitNOFILE= and LimitFSIZE=.
    """

    code = "limits-too-low"
    exit_code = ExitCode.REFUSED


def raise_descriptor_limit() -> None:
    """Raise the soft descriptor limit to the hard one: we need a few for each process of a job."""
    global _callers_soft
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            _callers_soft = soft


def forbid_core_dumps() -> None:
    """Turn off core dumps of this process, and of criu and the helpers that it starts: they would hold
    encryption keys and the job's memory.

    Clearing the dumpable flag is not enough, since execve(2) resets it, so the soft RLIMIT_CORE is lowered
    too. The hard limit stays, so that jobs can get the original soft limit back.
    """
    global _callers_core
    LIBC.prctl(_PR_SET_DUMPABLE, ctypes.c_ulong(0))
    _callers_core, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (_NO_CORE if hard else 0, hard))


@contextmanager
def callers_limits() -> Iterator[None]:
    """Within this context, put back the soft limits on open descriptors and core dumps that this command was
    started with, so that child processes inherit them.
    """
    with _STARTING, _soft_limit(resource.RLIMIT_NOFILE, _callers_soft), callers_core_limit():
        yield


def callers_core_limit() -> AbstractContextManager[None]:
    """Within this context, put back the core dump limit that this command was started with, so that child
    processes inherit it. This process itself still dumps no core.
    """
    return _soft_limit(resource.RLIMIT_CORE, _callers_core)


@contextmanager
def _soft_limit(kind: int, value: int | None) -> Iterator[None]:
    if value is None:
        yield
        return
    soft, hard = resource.getrlimit(kind)
    resource.setrlimit(kind, (value, hard))
    try:
        yield
    finally:
        resource.setrlimit(kind, (soft, hard))


def refuse_low_limits() -> None:
    """Check that our limits on open files and file size suffice for a take or restore.

    :raises LimitsTooLowError: a take or restore might fail partway through.
    """
    low_limits = []
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < _MIN_DESCRIPTORS:
        low_limits.append(f"open files (RLIMIT_NOFILE): {hard}; at least {_MIN_DESCRIPTORS} are needed")
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    size, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if size != resource.RLIM_INFINITY:
        low_limits.append(f"file size (RLIMIT_FSIZE): {size} bytes; it must be unlimited")
    if low_limits:
        raise LimitsTooLowError(evidence=low_limits)
