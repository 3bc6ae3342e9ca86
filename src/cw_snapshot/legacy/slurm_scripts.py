"""With a site's plugin of release c2abaf65, a resumed batch script can't start a step.

That plugin leaves srun the variables of the old allocation (native/slurm/moved_script.h renews them). So a
script is protected only if its text shows that no step will follow.
"""

from __future__ import annotations

import os
import re
import stat
from functools import partial

from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import call_as, of_account
from cw_snapshot.snapshot.runtimes.slurm_tasks import uid_of

_HOST_VARIABLE = "SLURM_CW_SNAPSHOT_HOST"
"""A newer plugin gives this to each batch script."""
_LAUNCHER = re.compile(rb"(?m)^(?![ \t]*#).*?\b(srun|mpirun|mpiexec)\b")
"""Matches a script's line up to a program that starts steps, unless the line is a comment."""
_BASH_SCRIPT_FD = 255
_DASH_SCRIPT_FD = 10
_SCRIPT_FDS = {_BASH_SCRIPT_FD, _DASH_SCRIPT_FD}
"""Where bash and dash keep the script that they run."""
_SCRIPT_BYTES = 1 << 20


def would_fail_at_step(reaper: int, pid: int) -> bool:
    """Return whether a process below a batch script's cw-reaper may start a step, and fail if resumed."""
    return _HOST_VARIABLE not in environment_of(reaper) and _script_launches(pid)


def may_launch_later(script: bytes, position: int) -> bool:
    """Return whether a shell that has read its script up to a position may still start a step.

    A restored shell has the old allocation's variables, with which srun fails. A line that does not begin
    with the launcher may be in a loop or a function.
    """
    return any(line.end() > position or line.start(1) > line.start() for line in _LAUNCHER.finditer(script))


def _script_launches(pid: int) -> bool:
    """Return whether a process is a shell whose script may still start a step."""
    if not procfs.read_stat(pid).comm.endswith(("sh", "slurm_script")):
        return False
    for number in _SCRIPT_FDS.intersection(descriptor.fd for descriptor in procfs.descriptors(pid)):
        # dash reads ahead, so only bash's position says anything.
        position = int(procfs.fdinfo(pid, number).split()[1]) if number == _BASH_SCRIPT_FD else 0
        handle = os.open(procfs.PROC / f"{pid}/fd/{number}", os.O_PATH)
        try:
            # Read with the user's rights, not with root's.
            script = call_as(of_account(uid_of(pid)), partial(_read, handle))
            if may_launch_later(script, position):
                return True
        finally:
            os.close(handle)
    return False


def _read(handle: int) -> bytes:
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        return b""
    with os.fdopen(os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return file.read(_SCRIPT_BYTES) or b""
