"""The policy runner's saved state: one small JSON document for each job, replaced whenever a take,
verification or drill begins or ends.
"""

from __future__ import annotations

import json
import math
import sys
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from statistics import median
from typing import Any, Final, Literal

import msgspec

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.rules import ScheduleSummary, TakeTimes
from cw_snapshot.coordinator.policy.jobs.changing_files import ChangingFiles
from cw_snapshot.coordinator.policy.jobs.documents import SCHEDULES, PolicyStateStorage, documents_in
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle
from cw_snapshot.coordinator.policy.schedule import due
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.cron import Cron
from cw_snapshot.coordinator.policy.schedule.due import LastRun
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost
from cw_snapshot.coordinator.protocol.lifecycle.protection import TakeStatus
from cw_snapshot.coordinator.protocol.lifecycle.start import fresh_until
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.typed import parse_as

SCHEMA: Final = "cw-snapshot/policy-job/1"
REPOSITORY = "_repository"
"""A placeholder job id, under which the policy runner saves when it last pruned the repository (deleted
unused data). No real job can have this id.
"""
HOOK_FAILED = "hook-failed"
"""The error code of a take whose `before` hook has failed."""
_MEDIAN_TAKES = 5
"""Over how many of a job's latest takes the runner computes the median pause, and the median time until the
snapshot was durable.
"""
_FASTER_SHARE = 0.8
"""Caches count as faster below this share of the repository's time. A take is always recoverable a little
before it is durable, and a durable save is the safer one.
"""


class PolicyTask(Enum):
    """A task that a policy has the runner perform for a job."""

    TAKE = "take"
    VERIFY = "verify"
    DRILL = "drill"
    PRUNE = "prune"
    """A prune of the repository. Unlike the other tasks, it belongs to no job."""


@dataclass(slots=True)
class JobStats:
    """The statistics of one job's takes, verifications and drills. Times are seconds since 1970."""

    policy: str = ""
    owner: str = ""
    """The job's owner; empty if an older version wrote the file."""
    begun_at: float = 0.0
    """When the job was started or last restored from a durable snapshot, in seconds since 1970. A failure now
    would lose no work from before that time.
    """
    newest: str = ""
    """The id of the job's newest snapshot as far as the runner knows; empty if there is none, or it failed
    verification.
    """
    newest_at: float = 0.0
    """When the take of the job's newest snapshot began, in seconds since 1970; 0 if there is none."""
    refusal: str = ""
    """Why a restore would refuse the newest snapshot, as its take has found; empty if it would not."""
    changing_files: ChangingFiles = field(default_factory=ChangingFiles)
    gpu_costs: str = ""
    """How the NCCL of an unchanged job runs worse than without us, as its last take has found."""
    gpu_kinds: list[str] | None = None
    """The drivers and GPU models of an unchanged job at its last take; None before the first."""
    good: int = 0
    """The number of takes that succeeded."""
    failed: dict[str, int] = field(default_factory=dict)
    """The number of failed takes, verifications and drills, by error code."""
    futile_pauses: int = 0
    """How many takes have paused the job and then failed, since its last snapshot."""
    failing: dict[str, str] = field(default_factory=dict)
    """The last error message of each policy task (take, verify, drill, ...) that has not succeeded since it
    failed.
    """
    failing_codes: dict[str, str] = field(default_factory=dict)
    """The error code of each of those messages."""
    told: list[str] = field(default_factory=list)  # released name
    """The policy tasks (take, verify, drill, ...) whose current failure was already sent to the policy's
    webhook.
    """
    pauses: list[float] = field(default_factory=list)
    """The pauses of the latest takes, in seconds."""
    durables: list[float] = field(default_factory=list)
    """How many seconds each of the latest takes needed until its snapshot was durable."""
    recoverables: list[float] = field(default_factory=list)
    """Likewise until it was recoverable. Empty unless the last take's caches could keep a save."""
    phases: dict[str, float] = field(default_factory=dict)
    """How many seconds each part of the job's last take lasted, under the keys `preflight`, `pause` and
    `store` (storing the snapshot).
    """
    seen_bytes: int = 0
    stored_bytes: int = 0
    """Bytes stored by the last take, after deduplication and compression."""
    deleted: int = 0
    """How many of the job's snapshots the runner has deleted because the policy's retention rules no longer
    kept them.
    """
    verified_at: float = 0.0
    drilled_at: float = 0.0
    """When a drill of one of the job's snapshots last succeeded, in seconds since 1970; 0 if none has."""
    schedule: ScheduleSummary = field(default_factory=ScheduleSummary)
    former_schedule: ScheduleSummary = field(default_factory=ScheduleSummary)
    """The one that it had last, while it has none because it is down."""
    obstacles: list[Obstacle] = field(default_factory=list)
    """Why a job of this kind is not healed, although its policy asks for that."""

    @property
    def message(self) -> str:
        """Return one line with the error of each policy task (take, verify, ...) that is failing; empty if
        none is.
        """
        return "; ".join(f"{task}: {why}" for task, why in self.failing.items())

    @property
    def safe_at(self) -> float:
        """Return the time up to which the job's work would survive a failure: its newest snapshot, or its
        start.
        """
        return max(self.newest_at, self.begun_at)

    def measured(self) -> TakeTimes:
        if not self.pauses:
            return TakeTimes()
        return TakeTimes(median(self.pauses), median(self.durables))

    def save_cost(self) -> SaveCost | None:
        """Return what a save is expected to take, by the job's latest takes; None before the first."""
        times = self.measured()
        if times.pause is None:
            return None
        cached_seconds = median(self.recoverables) if self.recoverables else math.inf
        if cached_seconds < _FASTER_SHARE * times.durable:
            return SaveCost(cached_seconds, times.pause, prefers_caches=True)
        return SaveCost(times.durable, times.pause)

    def interval(self) -> float | None:
        """Return the seconds between two regular takes; None if the job has no schedule."""
        expression = self.schedule.get("cron")
        if not expression:
            return self.schedule.get("every")
        cron = Cron(expression, self.schedule.get("timezone", "UTC"))
        next_take = cron.next_after(self.safe_at)
        return cron.next_after(next_take) - next_take

    def fresh_until(self) -> float:
        """Return the time after which a regular take was missed; infinity if the job has no schedule."""
        every = self.schedule.get("every")
        cron = self.schedule.get("cron")
        if cron:
            due_at = Cron(cron, self.schedule.get("timezone", "UTC")).next_after(self.safe_at)
            due_after = due_at - self.safe_at
        elif every:
            due_after = every
        else:
            return math.inf
        if self.begun_at > self.newest_at:  # the first take after a start or a restore has a time of its own
            due_after = max(due_after, self.schedule.get("start_after", 0.0))
        due_after += self.schedule.get("jitter", 0.0)
        return fresh_until(self.safe_at, due_after, self.measured().durable)

    def was_fresh_until(self) -> float:
        """As `fresh_until`, also for a job that has no schedule because it is down."""
        return replace(self, schedule=self.schedule or self.former_schedule).fresh_until()

    def had_missed_take(self, ended_at: float) -> bool:
        """Return whether the job's newest snapshot was no longer fresh when the job went down."""
        return ended_at > self.was_fresh_until()

    def take_status(self, job: str, *, is_restored: bool = False) -> TakeStatus:
        """Return the facts for the verdict on the job.

        :param is_restored: it was restored from a snapshot, which may be a save that no runner has seen.
        """
        return TakeStatus(
            job,
            has_snapshot=bool(self.newest) or is_restored,
            fresh_until=self.fresh_until(),
            failure=self.public_failure(PolicyTask.TAKE.value),
            refusal=self.refusal,
            cost=self.save_cost(),
            gpu_costs=self.gpu_costs,
            gpu_kinds=self.gpu_kinds,
            changing_file=self.changing_files.evidence,
            newest_at=self.newest_at,
        )

    def record_take(self, snapshot: str, at: float, pause: float | None, durable: float) -> None:
        """Add a successful take to the job's statistics.

        :param at: when the take began, in seconds since 1970.
        """
        self.newest = snapshot
        self.newest_at = at
        self.good += 1
        self.futile_pauses = 0
        if pause is not None:
            self.pauses = [*self.pauses, pause][-_MEDIAN_TAKES:]
            self.durables = [*self.durables, durable][-_MEDIAN_TAKES:]

    def record_caching(self, seconds: float | None) -> None:
        """Note when the last take was recoverable; None if its caches could not have kept a save."""
        self.recoverables = [*self.recoverables, seconds][-_MEDIAN_TAKES:] if seconds else []

    def record_failure(self, task: str, code: str, message: str) -> None:
        """Count a failed take, verification or other policy task under its error code, and keep its message.

        :param task: the task's name, such as `take`. It is listed as failing until it next succeeds.
        """
        self.failed[code] = self.failed.get(code, 0) + 1
        self.failing[task] = message
        self.failing_codes[task] = code

    def record_success(self, task: str) -> None:
        """Stop listing a policy task as failing."""
        self.failing.pop(task, None)
        self.failing_codes.pop(task, None)

    def public_failure(self, task: str) -> str:
        """Return a task's error for readers other than the operator, or "" if the task is not failing."""
        message = self.failing.get(task, "")
        code = self.failing_codes.get(task)
        # Runners up to a357bd17 have stored a failure without its code, so only its message tells.
        hook_failed = code == HOOK_FAILED if code else message.startswith("hook ")
        # A hook's command line and output may hold any secret.
        return "a hook failed; see the runner's log" if hook_failed else message


@dataclass(frozen=True, slots=True)
class _JobStateDocument:
    schema: Literal["cw-snapshot/policy-job/1"]
    job: str
    boot: str
    wall: float
    ticks: float
    """With `boot` and `wall`: when the document was written."""
    runs: dict[str, dict[str, Any]]
    """The fields of each task's `LastRun`. msgspec would expect that named tuple as an array."""
    story: JobStats  # released name


def read_stats(place: Path | PolicyStateStorage, job: str) -> JobStats:
    """Read the policy runner's statistics of a job's takes, verifications and drills. They are empty if no
    runner has watched the job.

    :param place: a state directory, or the documents of a cluster.
    :raises StateDamagedError, ClusterStoreUnreachableError: their document is unreadable.
    """
    documents = documents_in(place)
    document = documents.read(SCHEDULES, job)
    if document is None:
        return JobStats()
    return parse_as(documents.place(SCHEDULES, job), document, _JobStateDocument).story


@dataclass(slots=True)
class PolicyJobState:
    """What the policy runner saves about one job: when each task (take, verification, drill) last ran, and
    statistics of their results.
    """

    last_runs: dict[PolicyTask, LastRun] = field(default_factory=dict)
    stats: JobStats = field(default_factory=JobStats)
    refusals: tuple[str, ...] = ()
    """The job's `RunningJob.refusals`, for a metric. They are not saved, since each poll reads them."""

    def for_owner(self, owner: str) -> PolicyJobState:
        """Return this saved state of a job if it belongs to `owner`. If another owner used the job id before,
        return an empty state, so that the new job does not inherit the old one's history.
        """
        job_state = self if self.stats.owner in ("", owner) else PolicyJobState()
        job_state.stats.owner = owner
        return job_state


def _require_fit_for_metrics(stats: JobStats, last_runs: list[LastRun]) -> None:
    """Raise ValueError for a value that has the right type, but would break the metrics of all jobs."""
    json.dumps(msgspec.to_builtins((stats, last_runs)), allow_nan=False)  # raises unless all are finite
    counts = [stats.good, stats.deleted, stats.seen_bytes, stats.stored_bytes, *stats.failed.values()]
    counts += [last_run.failures for last_run in last_runs]
    if any(abs(count) > sys.maxsize for count in counts):
        raise ValueError("a count is too large for a metric")
    "".join([*stats.failed, *stats.phases]).encode()  # raises unless these labels are valid UTF-8


class StateStore:
    """Saves and loads the runner's state of each job.

    :param place: a state directory, or the documents of a cluster.
    """

    def __init__(self, place: Path | PolicyStateStorage, boot: str) -> None:
        self.documents = documents_in(place)
        self.boot = boot
        """The kernel's current boot id. It is saved with each job's state: after a reboot, or on another
        machine, the monotonic clock is another, so the saved times must then be converted.
        """

    def load(self, job: str, now: Instant, *, runs: bool = False) -> PolicyJobState:
        """Load the policy runner's saved state of a job. If that is unreadable, treat the job as new.

        :param runs: whether a runner is active. If not, a take, verification or drill that the file shows as
            in progress was interrupted, and becomes due again.
        """
        with dropping(ClusterStoreUnreachableError, StateDamagedError, TypeError, ValueError):
            return self._read(job, now, has_runner=runs)
        return PolicyJobState()

    def save(self, job: str, job_state: PolicyJobState, now: Instant) -> None:
        """Write the runner's state of a job, replacing the old one."""
        runs = {task.value: last_run._asdict() for task, last_run in job_state.last_runs.items()}
        document = _JobStateDocument(SCHEMA, job, self.boot, now.wall, now.ticks, runs, job_state.stats)
        self.documents.write(SCHEDULES, job, msgspec.to_builtins(document))

    def _read(self, job: str, now: Instant, *, has_runner: bool) -> PolicyJobState:
        document = self.documents.read(SCHEDULES, job)
        if document is None:
            return PolicyJobState()
        place = self.documents.place(SCHEDULES, job)
        saved = parse_as(place, document, _JobStateDocument)
        unchecked_runs = {task: list(LastRun(**fields)) for task, fields in saved.runs.items()}
        last_runs = parse_as(place, unchecked_runs, dict[PolicyTask, LastRun])
        _require_fit_for_metrics(saved.story, list(last_runs.values()))

        saved_at = Instant(saved.wall, saved.ticks)
        for task, last_run in last_runs.items():
            if saved.boot != self.boot:
                last_run = due.after_boot(last_run, now, saved_at.wall_at(last_run.begun or saved_at.ticks))
            last_runs[task] = last_run if has_runner else due.after_runner_death(last_run, now)
        return PolicyJobState(last_runs, saved.story)
