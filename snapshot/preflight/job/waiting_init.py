"""Preflight check for a container's pid 1 that could mistake a shadow's exit for that of its command.

The kernel makes pid 1 the parent of every shadow in its container. A program that calls wait(2) once and then
exits, as `setsid -w` does, would so end the container. We can't see what a program does with the result of
its wait. So a take makes no shadows below an unknown pid 1 that waits for any child. A pid 1 that calls
wait(2) only after SIGCHLD is not recognized.

pid 1 gets a SIGCHLD for each shadow. If it never waits, the shadows stay zombies until the next take.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.orphans import CONTAINER_INITS

CODE = "pid-1-waits"
_SHELLS = frozenset({"ash", "bash", "busybox", "dash", "ksh", "sh", "zsh"})
"""A shell compares the pid that it has waited for with those of its commands."""
_PID_BITS = 0xFFFFFFFF


def findings(init: int) -> Iterator[Finding]:
    """Yield a warning if the process `init` waits for any child now, and is no known init or shell."""
    with suppress(procfs.ProcessGoneError, OSError):
        name = procfs.read_stat(init).comm
        # A shell that runs a script has the script's name.
        program = (procfs.PROC / f"{init}/exe").readlink().name
        if {name, program} & (CONTAINER_INITS | _SHELLS):
            return
        if any(waits_for_any_child(call) for _, call in procfs.blocked_calls(init)):
            yield Finding(
                CODE,
                Severity.WARNING,
                "the pause is longer: all memory is copied while the job is paused. The take can't fork "
                "the job, because the container's pid 1 waits for any child and might exit when a fork ends",
                f"pid {init} ({name})",
                "for a short pause, start the container's command behind cw-standby or an init such as tini",
            )


def waits_for_any_child(call: Sequence[int]) -> bool:
    """Return whether a system call, given as its number and arguments, waits without naming a child."""
    number, first_argument, *_ = call
    if number == call_number("wait4"):
        pid = first_argument & _PID_BITS
        # The pid is a signed 32-bit number. 0 and negative ones stand for a process group, or any child.
        is_positive = 0 < pid <= _PID_BITS // 2
        return not is_positive
    return number == call_number("waitid") and first_argument in (os.P_ALL, os.P_PGID)
