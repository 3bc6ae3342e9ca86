"""Turning off restartable sequences (rseq) on kernels that can't show them to criu.

glibc 2.35 and newer register one for every thread. criu reads it with PTRACE_GET_RSEQ_CONFIGURATION, new in
Linux 5.13, and fails the dump where that is missing (criu/cr-dump.c, check_thread_rseq).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from cw_snapshot.snapshot.kernel.procfs import PROC

_TUNABLE = "glibc.pthread.rseq"
_OFF = f"{_TUNABLE}=0"
FIX = f"start the job with `cw-snapshot run` or with GLIBC_TUNABLES={_OFF}, or use kernel 5.13 or newer"


def kernel_too_old() -> bool:
    """Return whether this kernel is older than 5.13, so that criu can't read a thread's rseq area."""
    major_and_minor = [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]]
    return major_and_minor < [5, 13]


def job_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that turn glibc's rseq off in a new job, if the kernel is too old for
    criu to dump rseq and the user has not set that glibc tunable.
    """
    tunables = environment.get("GLIBC_TUNABLES", "")
    if not kernel_too_old() or f"{_TUNABLE}=" in tunables:
        return {}
    return {"GLIBC_TUNABLES": f"{tunables}:{_OFF}".lstrip(":")}


def used_by(pid: int, mapped: Iterable[str]) -> bool:
    """Return whether a process that maps these files has a glibc which registers rseq; False if we can't
    tell.
    """
    process = PROC / str(pid)
    loaders = (Path(f"{process}/root{path}") for path in mapped if Path(path).name.startswith("ld-"))
    try:
        environment = (process / "environ").read_bytes()
        if _OFF.encode() in environment:
            return False
        # setproctitle wipes the environment, and then we can't tell.
        if environment and b"=" not in environment:
            return False
        # The names of the tunables are in the loader, or in a static program itself.
        binary = next(loaders, process / "exe")
        return _TUNABLE.encode() in binary.read_bytes()
    except OSError:
        return False
