"""What Slurm reports about a command's allocation: its job, its end time and its step daemon."""

from __future__ import annotations

import math
import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.snapshot.kernel import procfs

JOB_LABEL = "slurm.job"
STEP_LABEL = "slurm.step"
UNCHANGED_LABEL = "slurm.unchanged"
"""The label of a Slurm step that our Slurm plugin protects, with no change to the user's script."""
FIRST_TASK_LABEL = "slurm.first-task"
"""The label of a tree with which a further step of a gang begins."""
_LABELS = {
    STEP_LABEL: "SLURM_STEP_ID",
    "slurm.partition": "SLURM_JOB_PARTITION",
    "slurm.account": "SLURM_JOB_ACCOUNT",
    "slurm.user": "SLURM_JOB_USER",
}
"""The labels that a job started in a Slurm allocation gets besides the Slurm job id, each with the
environment variable that gives its value.
"""
LONGEST_VALUE = 256
"""The maximum length of a partition's, account's or user's name."""
_NAME = f".{{1,{LONGEST_VALUE}}}"
_NUMBER = "[0-9]{1,10}"
_PATTERNS = dict.fromkeys(_LABELS.values(), _NAME) | {
    "SLURM_JOB_ID": f"{_NUMBER}(_{_NUMBER})?",
    "SLURM_ARRAY_JOB_ID": _NUMBER,
    "SLURM_ARRAY_TASK_ID": _NUMBER,
    "SLURM_JOB_START_TIME": _NUMBER,
    "SLURM_JOB_END_TIME": _NUMBER,
}
"""For each Slurm environment variable that we record, the regular expression that its value must match. The
values are checked because a user can set them to anything.
"""
_ANSWER_SECONDS = 10.0
_REQUERY_FRACTION = 0.1
"""The fraction of an allocation's remaining time after which Slurm is asked for its end time again. The time
limit may change, but the controller of thousands of nodes must not be polled constantly.
"""
_MIN_REQUERY_SECONDS = 60.0
_MAX_REQUERY_SECONDS = 3600.0


def _is_well_formed(name: str, value: str) -> bool:
    return bool(re.fullmatch(_PATTERNS[name], value)) and value.isprintable()


def _variable(environment: Mapping[str, str], name: str) -> str | None:
    value = environment.get(name, "")
    return value if _is_well_formed(name, value) else None


def malformed_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the Slurm variables that are ignored because Slurm would never set such a value."""
    return [name for name in _PATTERNS if environment.get(name) and not _variable(environment, name)]


def plausible_end(end: object) -> float | None:
    """Return the end time of a Slurm allocation that was read from a job's record, or None if it is no
    plausible Unix time.

    Earlier releases stored the value unchecked.
    """
    return end if isinstance(end, int | float) and 0 < end < 1e10 else None


def allocation_start(environment: Mapping[str, str]) -> float | None:
    """Return when the allocation began, in seconds since 1970. Slurm 22.05 does not say."""
    return float(_variable(environment, "SLURM_JOB_START_TIME") or 0) or None


def allocation_end(environment: Mapping[str, str]) -> float | None:
    """Return when the allocation ends, in seconds since 1970, or None if that is unknown.

    Slurm sets SLURM_JOB_END_TIME for the allocation in which a command starts, so a restored process still
    has the value of its job's first allocation. Slurm 22.05 does not set it.
    """
    return float(_variable(environment, "SLURM_JOB_END_TIME") or 0) or None


def with_allocation_labels(given: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return a job's labels with those that describe its Slurm allocation (Slurm job id, partition and so on)
    set from `environment`. Such labels from an earlier allocation are dropped.
    """
    labels = {key: value for key, value in given.items() if key != JOB_LABEL and key not in _LABELS}
    for label, name in _LABELS.items():
        value = _variable(environment, name)
        if value:
            labels[label] = value
    job_id = _slurm_job_id(environment)
    if job_id:
        labels[JOB_LABEL] = job_id
    return labels


def _slurm_job_id(environment: Mapping[str, str]) -> str | None:
    """Return the job id that Slurm's commands expect, or None outside Slurm.

    One task of an array has the number of the whole array as its SLURM_JOB_ID: `scontrol requeue` of that
    would kill all the other tasks.
    """
    array = environment.get("SLURM_ARRAY_JOB_ID")
    task = environment.get("SLURM_ARRAY_TASK_ID")
    number = f"{array}_{task}" if array and task else environment.get("SLURM_JOB_ID", "")
    return number if _is_well_formed("SLURM_JOB_ID", number) else None


def was_requeued(environment: Mapping[str, str]) -> bool:
    """Return whether Slurm has started this same job before, which means that its earlier
    allocation is over.
    """
    return environment.get("SLURM_RESTART_COUNT", "0") != "0"


def step_daemon(pid: int | None = None) -> int | None:
    """Return the pid of the slurmstepd (Slurm's daemon for one job step) that is an ancestor of `pid`, or
    None outside Slurm.

    `pid` defaults to the command of the ordinary user for whom the agent acts, or else to this process.

    slurmstepd exits once all the step's processes that Slurm tracks have exited. A job's tree is detached and
    in none of the step's process groups, so Slurm tracks it only if it uses cgroups for that
    (ProctrackType=proctrack/cgroup).
    """
    if not pid:
        pid = caller_context.current.pid if caller_context.current else os.getpid()
    for ancestor in procfs.ancestors(pid):
        with suppress(procfs.ProcessGoneError):
            if procfs.read_stat(ancestor).comm == "slurmstepd":
                return ancestor
    return None


def query_end_time(job: str) -> float | None:
    """Ask squeue when the allocation of a Slurm job ends.

    :return: seconds since 1970, infinite without a time limit; None if Slurm does not answer.
    """
    command = ["squeue", "--noheader", f"--jobs={job}", "--format=%e"]
    environment = {**os.environ, "SLURM_TIME_FORMAT": "%s"}
    try:
        process = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_ANSWER_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    text = process.stdout.strip()
    if not text:
        return None
    # Without a time limit, squeue prints a word in place of the time.
    return float(text) if text.isdecimal() else math.inf


def requeue(environment: Mapping[str, str]) -> str | None:
    """Ask Slurm to requeue the batch job we run in, and return the error, if any."""
    job = _slurm_job_id(environment)
    if job is None:
        return "this is not a Slurm job"
    try:
        process = subprocess.run(
            ["scontrol", "requeue", job],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_ANSWER_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"scontrol requeue {job}: {error}"
    if process.returncode == 0:
        return None
    return process.stderr.strip() or None


class AllocationEndTimes:
    """A cache of the end times of Slurm allocations, refreshed because Slurm may extend or shorten
    a limit.
    """

    def __init__(
        self, ask: Callable[[str], float | None] = query_end_time, clock: Callable[[], float] = time.time
    ) -> None:
        self._ask = ask
        self._clock = clock
        self._known: dict[str, tuple[float, float | None]] = {}
        """For each Slurm job id: when to ask Slurm again, and the end time that it last gave. End times from
        our own job records are never cached, because any job can claim any Slurm job id.
        """
        self._seconds_waited_in_window = 0.0
        self._window_start = 0.0
        """The start of the current one-minute window, in which the time spent waiting for squeue is summed.
        That sum is capped, so that many jobs do not multiply the delay of the caller's polling loop.
        """

    def end_time(self, labels: Mapping[str, str], recorded_end: float | None) -> float | None:
        """Return when a job's allocation ends, or None if it has no limit or the limit is unknown.

        :param labels: the job's labels.
        :param recorded_end: the end time known at the job's start; applies until Slurm answers.
        """
        job = labels.get(JOB_LABEL, "")
        if not _is_well_formed("SLURM_JOB_ID", job):
            return recorded_end
        now = self._clock()
        is_in_window = 0 <= now - self._window_start < _MIN_REQUERY_SECONDS
        if not is_in_window:
            self._begin_window(now)

        ask_again_at, end = self._known.get(job, (now, None))
        if now >= ask_again_at and self._seconds_waited_in_window < _ANSWER_SECONDS:
            end = self._ask(job) or end  # without an answer, the last one still counts
            self._seconds_waited_in_window += self._clock() - now
            self._known[job] = (now + _requery_seconds(end, now), end)
        if end == math.inf:  # Slurm says that the job has no time limit
            return None
        return end or recorded_end

    def _begin_window(self, now: float) -> None:
        """Allow waiting for squeue again, and forget the jobs that nobody has asked about for long."""
        self._window_start = now
        self._seconds_waited_in_window = 0.0
        self._known = {
            job_id: (ask_again_at, end)
            for job_id, (ask_again_at, end) in self._known.items()
            if ask_again_at > now - _MAX_REQUERY_SECONDS
        }


def _requery_seconds(end: float | None, now: float) -> float:
    """Return how long to wait before Slurm is asked again about an allocation with this end."""
    if end is None:
        return _MIN_REQUERY_SECONDS
    interval = (end - now) * _REQUERY_FRACTION
    return min(max(interval, _MIN_REQUERY_SECONDS), _MAX_REQUERY_SECONDS)
