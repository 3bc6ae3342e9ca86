"""Why a Slurm task on this node can't be protected: snapshotted, and resumed after a requeue.

Our Slurm plugin wraps a task by putting cw-task in front of it. Below that runs cw-reaper, and below that the
task's command, the root of its tree. `policy/fleet/reasons.py` has the words for each reason's code.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.legacy.slurm_scripts import would_fail_at_step
from cw_snapshot.snapshot.containers.preflight_checks import hard_refusals
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes import sandboxes
from cw_snapshot.snapshot.runtimes.slurm_tasks import has_mpi_client

_STATE_VARIABLE = "SLURM_CW_SNAPSHOT"
_LOG_FILTERS = ("tee", "cat", "grep", "sed", "tr", "ts", "logger")
_MPI_DAEMONS = ("orted", "prted", "hydra_")
_LOG_NAMES = (".log", ".out", ".err", "/log", "/log.txt")
_STDOUT = 1
_MOST_PROCESSES = 64


def of_unwrapped(pid: int) -> UnprotectedReason | None:
    """Return why the plugin has put no cw-task in front of a task; None if that is only starting."""
    if procfs.read_stat(pid).comm == "cw-task":
        return None
    # If the plugin has chosen not to wrap the task, this variable has the code of its reason.
    state = environment_of(pid).get(_STATE_VARIABLE, "")
    if re.fullmatch(r"[a-z-]{1,20}", state):
        return UnprotectedReason(state)
    return UnprotectedReason("not-wrapped" if state else "no-plugin")


def of_wrapped(reaper: int, root: int, *, is_batch: bool) -> UnprotectedReason | None:
    """Return what is known beforehand to keep a task from being resumed. A take checks the rest.

    :param reaper, root: the pids of its cw-reaper and of its command.
    :param is_batch: the task is the job's batch script, and not one that srun has started.
    """
    names = _first_processes(root)
    if not {"cw-snapshot", "cw-standby"}.isdisjoint(names.values()):
        return UnprotectedReason("own-wrapper")
    reader = _consumer_of_steps(names) if is_batch else ""
    if reader:
        return UnprotectedReason("piped-output", reader)
    for pid, name in names.items():
        with dropping(OSError, procfs.ProcessGoneError):  # it has exited
            starts_steps = is_batch and (name == "srun" or would_fail_at_step(reaper, pid))
            if starts_steps:
                return UnprotectedReason("between-steps")
            if sandboxes.identity(pid) != sandboxes.identity(os.getpid()):
                return UnprotectedReason("container")

    variables = environment_of(reaper)
    is_mpi_daemon = not is_batch and names.get(root, "").startswith(_MPI_DAEMONS)
    if is_mpi_daemon or has_mpi_client(reaper, variables):
        return UnprotectedReason("mpi", "it uses MPI")
    if "PMI_FD" in variables:
        return UnprotectedReason("mpi", "pmi2 connects every task, and pmix only those that use MPI")
    refusals = hard_refusals(reaper)
    return UnprotectedReason("takes-fail", str(refusals[0])) if refusals else None


def _first_processes(root: int) -> dict[int, str]:
    """Return the names of the processes nearest to a tree's root, by pid."""
    names: dict[int, str] = {}
    pending = [root]
    while pending and len(names) < _MOST_PROCESSES:
        pid = pending.pop(0)
        with dropping(procfs.ProcessGoneError):
            names[pid] = procfs.read_stat(pid).comm
            pending += procfs.children(pid)
    return names


def _consumer_of_steps(names: Mapping[int, str]) -> str:
    """Return the name of a process that computes something from an srun's output, as in `srun … | sort`.

    It would start again after a requeue, and give a wrong result from only the rest.
    """
    pipes: dict[int, dict[int, str]] = {}
    for pid in names:
        with dropping(OSError, procfs.ProcessGoneError):
            pipes[pid] = {
                descriptor.fd: descriptor.target
                for descriptor in procfs.descriptors(pid)
                if descriptor.target.startswith("pipe:")
            }

    # Follow each srun's output down its pipeline. The loop appends the harmless log filters that it passes.
    writers = [pid for pid in pipes if names[pid] == "srun"]
    for writer in writers:
        for pid, pipe_by_fd in pipes.items():
            ends = [fd for fd, pipe in pipe_by_fd.items() if pipe == pipes[writer].get(_STDOUT)]
            # The link has the permissions of its descriptor (proc(5)).
            is_reader = any((procfs.PROC / f"{pid}/fd/{fd}").lstat().st_mode & stat.S_IRUSR for fd in ends)
            if is_reader and pid not in writers:
                if names[pid] not in _LOG_FILTERS or _empties_results(pid):
                    return names[pid]
                writers.append(pid)
    return ""


def _empties_results(pid: int) -> bool:
    """Return whether a process, if started again, would truncate a file that is no log, as in
    `grep loss >results.csv`. The plugin asks the same about srun itself.
    """
    target = os.readlink(procfs.PROC / f"{pid}/fd/{_STDOUT}")
    flags = int(procfs.fdinfo(pid, _STDOUT).split()[3], 8)  # it begins with "pos: N flags: OCTAL"
    is_file = target.startswith("/") and not target.startswith("/dev/")
    return is_file and not flags & os.O_APPEND and not target.endswith(_LOG_NAMES)
