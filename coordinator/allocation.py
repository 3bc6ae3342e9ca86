"""What Slurm says of the allocation in which a command runs: whose it is, when it ends, and with whom."""

from __future__ import annotations

import math
import os
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from cw_snapshot.snapshot.kernel import procfs

JOB = "slurm.job"
_LABELS = {
    "slurm.partition": "SLURM_JOB_PARTITION",
    "slurm.account": "SLURM_JOB_ACCOUNT",
    "slurm.user": "SLURM_JOB_USER",
}
"""Labels that a job in an allocation gets by itself, besides its number."""
_ANSWER_SECONDS = 10.0
_PATIENCE = 0.1
"""An allocation is asked for again after this share of the time that it is known to have left: its limit may
be changed, and the controller of thousands of nodes must not be asked all the time."""
_SOONEST, _LATEST = 60.0, 3600.0


def allocation_end(environment: Mapping[str, str]) -> float | None:
    """Seconds since 1970, or None where nobody tells.

    Slurm tells it as SLURM_JOB_END_TIME, of the allocation in which a command was started: that of a
    restored process is of the allocation in which its job was first started. Slurm 22.05 does not tell it.
    """
    try:
        return float(int(environment["SLURM_JOB_END_TIME"])) or None
    except (KeyError, ValueError):
        return None


def labels_here(given: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Labels of a job that is started or restored here: those given, without what an earlier allocation has
    left, and those of this one."""
    ours = {label: environment[name] for label, name in _LABELS.items() if environment.get(name)}
    if number := _number(environment):
        ours[JOB] = number
    return {key: value for key, value in given.items() if key != JOB and key not in _LABELS} | ours


def _number(environment: Mapping[str, str]) -> str | None:
    """By which Slurm's commands know a job. One task of an array has the number of the whole array as its
    SLURM_JOB_ID: `scontrol requeue` of that would end all the others."""
    array, task = environment.get("SLURM_ARRAY_JOB_ID"), environment.get("SLURM_ARRAY_TASK_ID")
    return f"{array}_{task}" if array and task else environment.get("SLURM_JOB_ID")


def started_again(environment: Mapping[str, str]) -> bool:
    """Whether Slurm had started this very job before: then its earlier allocation is over."""
    return environment.get("SLURM_RESTART_COUNT", "0") != "0"


def step_daemon() -> int | None:
    """Pid of the slurmstepd below which we run; None outside of Slurm.

    It ends when all of its step is over that Slurm knows of. The tree of a job is nobody's child and in no
    group of the step, so that Slurm finds it only by cgroups (ProctrackType=proctrack/cgroup).
    """
    for ancestor in procfs.ancestors(os.getpid()):
        with suppress(procfs.ProcessGoneError):
            if procfs.read_stat(ancestor).comm == "slurmstepd":
                return ancestor
    return None


def ask_for_end(job: str) -> float | None:
    """When the allocation of a Slurm job ends.

    :return: seconds since 1970, infinite without a time limit; None where nobody answers.
    """
    command = ["squeue", "--noheader", f"--jobs={job}", "--format=%e"]
    environment = {**os.environ, "SLURM_TIME_FORMAT": "%s"}
    try:
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=_ANSWER_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    text = done.stdout.strip()
    return float(text) if text.isdecimal() else math.inf if text else None


def requeue(environment: Mapping[str, str]) -> str | None:
    """Have Slurm queue the batch job again in which we run; returns what went wrong."""
    job = _number(environment)
    if job is None:
        return "this is no job of Slurm"
    try:
        done = subprocess.run(
            ["scontrol", "requeue", job], capture_output=True, text=True, timeout=_ANSWER_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"scontrol requeue {job}: {error}"
    return done.stderr.strip() or None if done.returncode else None


class Ends:
    """When allocations end, as Slurm says now: limits are extended, and shortened."""

    def __init__(
        self, ask: Callable[[str], float | None] = ask_for_end, clock: Callable[[], float] = time.time
    ) -> None:
        self._ask = ask
        self._clock = clock
        self._known: dict[str, tuple[float, float | None]] = {}
        """Of each Slurm job, when to ask again, and what was answered last."""

    def of(self, labels: Mapping[str, str], told: float | None) -> float | None:
        """When the allocation of a job ends; None where it has no end, or nobody tells.

        :param labels: of the job.
        :param told: what was known when it was started; counts until Slurm answers.
        """
        job = labels.get(JOB)
        if job is None:
            return told
        now = self._clock()
        again, end = self._known.get(job, (now, told))
        if now >= again:
            answer = self._ask(job)
            end = end if answer is None else answer
            left = _SOONEST if end is None else (end - now) * _PATIENCE
            self._known[job] = now + min(max(left, _SOONEST), _LATEST), end
        return None if end == math.inf else end
