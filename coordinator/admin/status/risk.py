"""Assesses how much work a failure now would cost each job, and which jobs need attention. Pure.

Times are seconds since 1970.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

from cw_snapshot.coordinator.policy.healing.outages import Outage
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle
from cw_snapshot.coordinator.policy.jobs.state import JobStats
from cw_snapshot.snapshot.findings import Finding, refusals

_SLACK = 60.0
"""The tolerance, in seconds, before a job is flagged because a snapshot's time lies in the future."""
_ATTENTION_SECONDS = 7 * 86400.0
"""A dead job is flagged for this many seconds after its last sign of life."""


class RiskLevel(IntEnum):
    """How urgently a job needs attention; the most urgent level is first."""

    RISK = 0
    """The job is dead or unprotected, or we can't tell."""
    WATCH = 1
    """Something deserves a look, such as a missing schedule."""
    SAFE = 2
    OVER = 3
    """The job does not run, and needs no attention."""


@dataclass(slots=True)
class TimelineEvent:
    """A snapshot or an operation in a job's timeline on the status page."""

    id: str
    kind: str
    """`snapshot`, `checkpoint`, `weights`, or the kind of the operation, such as `take`."""
    at: float
    outcome: str = "ok"
    """For an operation, its state as `status` shows it. For a snapshot: `ok`, `marked bad` or `damaged`."""
    pause: float | None = None
    """How long the job was paused, in seconds."""
    seen: int | None = None
    """The size of the data in bytes, before deduplication and compression."""
    stored: int | None = None
    """The bytes that a take stored or a migration sent."""
    text: str = ""
    incarnation: int = 0
    done: int = 0
    """How many bytes a running operation has handled so far, out of its total in `seen`."""

    @property
    def runs(self) -> bool:
        return self.outcome in ("running", "elsewhere")

    @property
    def failed(self) -> bool:
        return self.outcome != "ok" and not self.runs


@dataclass(frozen=True, slots=True)
class JobLoss:
    """What `cluster.loss.assessment` and the witnesses say that a job on nodes is missing."""

    lost_trees: Sequence[str] = ()
    """The nodes that answer, and whose tree has vanished."""
    suspects: Sequence[str] = ()
    """The nodes that have not said how their trees are."""
    has_stalled: bool = False
    """Whether a tree is known to have vanished or failed, or its lease to have run out."""
    last_renewal: float | None = None
    """When the witnesses last heard from a tree that is missing."""


@dataclass(slots=True)
class JobOverview:
    """What the state directory, the nodes and the repository say about a job."""

    id: str
    state: str = "not started here"
    """`running`, `moving`, `unknown`, `down`, `partial`, `lost`, `failed`, `ended` or `not started here`."""
    started: float | None = None
    incarnation: int = 0
    restored_from: str = ""
    nodes: list[str] = field(default_factory=list)
    command: str = ""
    labels: str = ""
    slurm_job: str = ""
    """The Slurm job that it runs in, as squeue names it."""
    same_step: str = ""
    """For a running job with --same-step: "ready", or why not."""
    mirror: str = ""
    """For a job with --mirror that is ready: how often it is mirrored and what that costs, or why not."""
    findings: list[Finding] = field(default_factory=list)
    """The preflight findings from the job's start."""
    running_findings: list[Finding] = field(default_factory=list)
    """What the checks of the running job have found besides."""
    last_seen: float = 0.0
    """When a job of this machine last wrote to its log, or failed; 0 if unknown."""
    stats: JobStats = field(default_factory=JobStats)
    """The policy runner's statistics of the job, with its schedule and its failing tasks."""
    snapshots: list[TimelineEvent] | None = None
    """The job's snapshots in the order of their takes; None if the repository could not be read."""
    operations: list[TimelineEvent] = field(default_factory=list)
    """The job's operations, oldest first."""
    should_run: bool = False
    """Whether it is a job on nodes that was neither stopped nor seen to end."""
    loss: JobLoss = field(default_factory=JobLoss)
    doubt: str = ""
    """What is known of a job whose state is `unknown`."""
    lease: float = 0
    """The term of its lease in seconds; 0 if it has none."""
    outage: Outage | None = None
    """What a policy runner has saved about the job's loss of nodes."""
    obstacles: list[Obstacle] = field(default_factory=list)
    """Why the job's policy can't heal it."""

    @property
    def may_run(self) -> bool:
        return self.state in ("running", "moving", "unknown")

    @property
    def newest(self) -> TimelineEvent | None:
        """Return the job's newest snapshot that is neither damaged nor marked as bad; None if there
        is none.
        """
        return next((snapshot for snapshot in reversed(self.snapshots or []) if not snapshot.failed), None)


@dataclass(frozen=True, slots=True)
class Risk:
    """A job's risk level, the reasons for it, and how much work a failure would cost."""

    job: JobOverview
    level: RiskLevel
    reasons: list[str]
    loss: float | None = None
    """Seconds of work that a failure now would undo; None if unknown, or if the job does not run."""

    @property
    def node_seconds(self) -> float:
        return (self.loss or 0.0) * max(1, len(self.job.nodes))


def assess_risk(job: JobOverview, now: float, *, runner: bool, schedule_note: str = "") -> Risk:
    """Assess how well a job is protected. Whatever is unknown counts as a risk.

    :param runner: whether a policy runner is active.
    :param schedule_note: why the job may have a schedule that this machine can't see.
    """
    if not job.may_run:
        return _risk_of_ended_job(job, now)
    # A risk puts the job at the level RISK. Doubts alone put it at WATCH.
    risks: list[str] = []
    doubts: list[str] = []
    if job.state == "unknown":
        risks.append("can't tell whether the job runs" + (f": {job.doubt}" if job.doubt else ""))
    for finding in job.findings:
        reason = f"found at the job's start: {finding.what}"
        if refusals([finding]):
            risks.append(reason)
        else:
            doubts.append(reason)
    for finding in job.running_findings:
        if refusals([finding]):
            risks.append(f"the job can't be taken: {finding.what}")
        else:
            doubts.append(finding.what)

    unsaved_seconds, level, problem = _unsaved_work(job, now, runner=runner)
    if level is RiskLevel.RISK:
        risks.append(problem)
    elif level is RiskLevel.WATCH:
        doubts.append(problem)
    risks += _failures(job)
    doubts += [obstacle.headline for obstacle in job.obstacles]
    if not job.stats.schedule:
        doubts.append(schedule_note or "no schedule")
    elif not runner:
        risks.append("the policy runner is not running")

    if risks:
        return Risk(job, RiskLevel.RISK, risks + doubts, unsaved_seconds)
    return Risk(job, RiskLevel.WATCH if doubts else RiskLevel.SAFE, doubts, unsaved_seconds)


def _unsaved_work(job: JobOverview, now: float, *, runner: bool) -> tuple[float | None, RiskLevel, str]:
    """Return the seconds of work that no snapshot holds (None if unknown), the resulting level, and the
    reason for that level ("" for SAFE).
    """
    if job.snapshots is None:
        return None, RiskLevel.RISK, "its snapshots could not be read"
    if job.started is None:
        return None, RiskLevel.SAFE, ""
    saved_until = saved_at(job)
    unsaved_seconds = max(0.0, now - (saved_until or job.started))
    due = _next_snapshot_deadline(job.stats, job.started, saved_until)
    if saved_until is None:
        if job.restored_from:
            problem = "the snapshot that the job was restored from is not uploaded yet, or is gone or damaged"
            return None, RiskLevel.RISK, problem
        is_on_schedule = due is not None and now <= due
        if runner and is_on_schedule:
            return unsaved_seconds, RiskLevel.WATCH, "waiting for its first snapshot"
        return unsaved_seconds, RiskLevel.RISK, "no good snapshot of this run"
    if saved_until > now + _SLACK:
        return None, RiskLevel.RISK, "its snapshot is dated in the future: a clock is wrong"
    if due is not None and now > due:
        return unsaved_seconds, RiskLevel.RISK, "its next snapshot is overdue"
    return unsaved_seconds, RiskLevel.SAFE, ""


def _failures(job: JobOverview) -> list[str]:
    failures = []
    if job.snapshots and job.snapshots[-1].failed:
        failures.append(f"its newest snapshot is {job.snapshots[-1].outcome}")
    failing = set(job.stats.failing)
    if _has_last_take_failed(job):  # a take by hand is not in the policy's statistics
        failing.add("take")
    return failures + [f"the last {task} failed" for task in sorted(failing)]


def _has_last_take_failed(job: JobOverview) -> bool:
    """Return whether the last take in the job's timeline has failed, and no snapshot has been made since."""
    takes = [operation for operation in job.operations if operation.kind == "take"]
    ended_takes = [take for take in takes if not take.runs and take.outcome != "busy"]
    if not ended_takes:
        return False
    last_take = ended_takes[-1]
    return last_take.failed and last_take.at >= int(saved_at(job) or job.started or 0)


def saved_at(job: JobOverview) -> float | None:
    """Return the time up to which a snapshot holds the current incarnation's work, or None if none does.
    Snapshots of earlier jobs with the same id don't count.
    """
    good_snapshots = [snapshot for snapshot in job.snapshots or [] if not snapshot.failed]
    of_this_run = [
        snapshot
        for snapshot in good_snapshots
        if snapshot.incarnation == job.incarnation and snapshot.at >= (job.started or 0)
    ]
    if of_this_run:
        return of_this_run[-1].at
    # The snapshot that a job was restored from holds its work up to this incarnation's start.
    return job.started if any(snapshot.id == job.restored_from for snapshot in good_snapshots) else None


def _next_snapshot_deadline(stats: JobStats, started: float, saved_until: float | None) -> float | None:
    """Return the time by which the next scheduled snapshot should be durable, or None without a schedule."""
    newest_at = saved_until if saved_until and saved_until > started else 0.0
    deadline = replace(stats, begun_at=started, newest_at=newest_at).fresh_until()
    return deadline if math.isfinite(deadline) else None


def _risk_of_ended_job(job: JobOverview, now: float) -> Risk:
    newest = job.newest
    if job.state == "down":
        return Risk(job, RiskLevel.RISK, ["the job is down"])
    if job.state == "partial":
        return Risk(job, RiskLevel.RISK, ["the job runs on only some of its nodes"])

    # A snapshot of a later incarnation shows that the job was restored since this record.
    was_restored_since = newest is not None and newest.incarnation > job.incarnation
    last_sign_of_life = max(job.last_seen, job.started or 0, newest.at if newest else 0)
    if not was_restored_since and now - last_sign_of_life < _ATTENTION_SECONDS:
        if job.state == "lost":
            return Risk(job, RiskLevel.RISK, ["the job was killed, or its node restarted"])
        if job.state == "failed":
            return Risk(job, RiskLevel.WATCH, ["the job exited with an error"])
    return Risk(job, RiskLevel.OVER, [])


def by_urgency(risk: Risk) -> tuple[RiskLevel, bool, float, str]:
    """Return the key that sorts jobs on the status page. The most urgent risk level comes first. Within a
    level, jobs that are dead or whose possible loss of work is unknown come first, then those that a failure
    would cost the most work.
    """
    return risk.level, risk.loss is not None, -risk.node_seconds, risk.job.id
