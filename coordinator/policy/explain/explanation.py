"""Computes the report of `policy explain`: for each running job, when it will be taken next, why at that
interval, and which of its snapshots will be kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import TypedDict

from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_job
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import (
    JobRules,
    RunningJob,
    assign_rules,
    job_timing,
    optimal_interval,
    retention_policy,
)
from cw_snapshot.coordinator.policy.explain.own_checkpoints import (
    CheckpointComparison,
    compare_with_checkpoints,
)
from cw_snapshot.coordinator.policy.healing.decisions import HealingState, migrations_left
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.obstacles import obstacles_of_kind
from cw_snapshot.coordinator.policy.jobs.state import PolicyJobState, PolicyTask
from cw_snapshot.coordinator.policy.keeping import retention_decisions
from cw_snapshot.coordinator.policy.schedule import due
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import LastRun, RunOutcome, RunReason, ScheduledJob
from cw_snapshot.coordinator.policy.schedule.interval import IntervalChoice, lost_fractions
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionDecision

RUNS = 10
INTERVALS = (300, 600, 1200, 1800, 3600, 7200, 14400, 28800)
"""The intervals between takes, in seconds, for which `policy explain` shows how much of a job's time would be
lost to pauses and to repeating work after failures.
"""


@dataclass(frozen=True, slots=True)
class PlannedRun:
    at: datetime
    """When a future take of the job is due, in UTC."""
    why: RunReason


class _IntervalJson(TypedDict):
    seconds: float
    why: str


class _RetentionDecisionJson(TypedDict):
    snapshot: str
    keep: bool
    reasons: list[str]


class PolicyExplanationJson(TypedDict):
    job: str
    policy: str | None
    paused: bool
    runs: list[dict[str, str]]
    interval: _IntervalJson | None
    costs: list[dict[str, float]]
    own_checkpoints: dict[str, object] | None
    retention: list[_RetentionDecisionJson]
    notes: list[str]
    message: str


@dataclass(slots=True)
class PolicyExplanation:
    """What the policy file will do with one job, for `policy explain`."""

    job: str
    policy: str | None
    """The name of the job's policy; None if no policy selects the job."""
    paused: bool = False
    runs: list[PlannedRun] = field(default_factory=list)
    interval: IntervalChoice | None = None
    """The interval between takes that was computed for the job, and the reason for it. None unless the policy
    asks for a computed interval (`schedule: optimal`).
    """
    costs: list[dict[str, float]] = field(default_factory=list)
    """For each of several intervals between takes, in seconds: the fractions of the job's time lost to
    pauses, and to repeating work after failures.
    """
    verdicts: list[RetentionDecision] = field(default_factory=list)
    measured: tuple[float, float] | None = None
    """The job's measured pause and its mean time between failures, in seconds. None until its first take, or
    if its policy does not compute the interval between takes (schedule `optimal`).
    """
    own_checkpoints: CheckpointComparison | None = None
    notes: list[str] = field(default_factory=list)
    """Remarks for the user on which events cause a take, recovery or migration of the job, and on policy
    fields that can have no effect on it.
    """
    message: str = ""
    """The error messages of the job's policy tasks (take, verification, ...) that failed last time."""

    def to_json(self) -> PolicyExplanationJson:
        interval = self.interval
        return {
            "job": self.job,
            "policy": self.policy,
            "paused": self.paused,
            "runs": [{"at": run.at.isoformat(timespec="seconds"), "why": run.why.value} for run in self.runs],
            "interval": {"seconds": interval.seconds, "why": interval.why} if interval else None,
            "costs": self.costs,
            "own_checkpoints": asdict(self.own_checkpoints) if self.own_checkpoints else None,
            "retention": [
                {"snapshot": verdict.ref.snapshot, "keep": verdict.stays, "reasons": list(verdict.reasons)}
                for verdict in self.verdicts
            ],
            "notes": self.notes,
            "message": self.message,
        }


def explain(
    document: PolicyDocument,
    jobs: Sequence[RunningJob],
    job_state: Callable[[str], PolicyJobState],
    repository: Repository | None,
    now: Instant,
    state_store: HealingStateStore | None = None,
) -> list[PolicyExplanation]:
    """Return, for each job, what the policy file will do with it: its next takes, their cost, and which
    snapshots will be kept.

    :param job_state: loads the policy runner's saved state of a job.
    :param repository: holds the jobs' snapshots; with None, the result does not say which will be kept.
    """
    rules = assign_rules(document, jobs)
    explanations = [
        _explain_job(job, rules.get(job.id), job_state(job.id).for_owner(job.owner), repository, now)
        for job in jobs
    ]
    for job, explanation in zip(jobs, explanations, strict=True):
        if job.id in rules and rules[job.id].heals_jobs:
            healing_state = state_store.load(job.id, now) if state_store else HealingState()
            explanation.notes += _healing_notes(rules[job.id], job, healing_state, now)
    return explanations


def _explain_job(
    job: RunningJob,
    rules: JobRules | None,
    job_state: PolicyJobState,
    repository: Repository | None,
    now: Instant,
) -> PolicyExplanation:
    if rules is None:
        return PolicyExplanation(job.id, policy=None)
    measured = job_state.stats.measured()
    scheduled_job = ScheduledJob(
        job.id, job.incarnation, job.begun, job_timing(rules, job, measured), job.limit
    )
    explanation = PolicyExplanation(job.id, rules.policy, rules.paused, message=job_state.stats.message)
    explanation.runs = next_runs(scheduled_job, job_state.last_runs.get(PolicyTask.TAKE), now)
    explanation.notes = [*_trigger_notes(rules, job)]
    explanation.interval = optimal_interval(rules, job, measured)

    optimal = rules.schedule.optimal if rules.schedule else None
    if optimal is not None and measured.pause is not None:
        mtbf = optimal.mtbf_per_node.total_seconds() / job.nodes
        explanation.measured = (measured.pause, mtbf)
        explanation.costs = [_cost(seconds, measured.pause, mtbf) for seconds in INTERVALS]
        assert explanation.interval is not None
        explanation.own_checkpoints = compare_with_checkpoints(
            optimal,
            pause=measured.pause,
            interval=explanation.interval.seconds,
            durable=measured.durable,
            mtbf=mtbf,
            seen_bytes=job_state.stats.seen_bytes,
        )
    if repository is not None:
        explanation.notes += notes_of_job(repository, job.id)
    if repository is not None and rules.retention is not None:
        policy = retention_policy(rules.retention, rules.zone)
        explanation.verdicts = retention_decisions(repository, job.id, policy, job.owner)
    return explanation


def _trigger_notes(rules: JobRules, job: RunningJob) -> Iterator[str]:
    if rules.paused:
        return
    if rules.on_notice:
        yield "also at once when the runner gets SIGUSR1"
    for trigger, event in (("on_eviction", "its pod is deleted"), ("on_drain", "its node is cordoned")):
        if trigger in rules.pod_triggers:
            no_effect_note = f"its pod is not known: the trigger {trigger} does nothing"
            yield f"also at once when {event}" if job.pod else no_effect_note
    if rules.before_limit is not None and job.limit is None:
        yield "its time limit is not known: the trigger before_time_limit does nothing"


def _healing_notes(rules: JobRules, job: RunningJob, state: HealingState, now: Instant) -> Iterator[str]:
    """Yield the notes on when the job would be recovered or migrated, and onto which spares."""
    yield from map(str, obstacles_of_kind(job, rules))
    if not job.hosts:
        return
    yield from map(str, state.obstacles)

    recover = rules.recover
    if recover and not job.namespace:
        tries_left = max(0, recover.tries - state.tries)
        causes = "a node loss or a GPU's failure" if recover.failed_gpus else "a node loss"
        condition = ", if all its containers have --stay" if job.in_container else ""
        yield f"would be recovered after {causes}{condition}; {tries_left} of {recover.tries} tries left"
        if job.in_container:
            yield "no policy gives containers a lease: node states or `cw-standby --lease` prove a death"
        elif recover.lease:
            yield f"gets a lease of {recover.lease.total_seconds():g} s, unless it has a lease already"
        else:
            yield "the policy arms no lease: unless the job has one, only the scheduler can prove a death"

    migrate = rules.migrate
    if migrate:
        budget = migrations_left(state, migrate, now.ticks)
        signals = ", ".join(migrate.on)
        yield f"would be migrated on {signals}; {budget} of {migrate.per_hour} migrations left this hour"
        if migrate.live_gpu:
            yield (
                "on GPUs it would migrate live once it has a snapshot; if the migration fails, the "
                "snapshot is restored"
            )
        elif rules.gpu:
            how = "not be migrated" if job.in_container else "be stopped and restored"
            yield f"on GPUs it would {how}; `live_gpu` would migrate it live"
    yield _spares_note(rules, job)


def _spares_note(rules: JobRules, job: RunningJob) -> str:
    spare_names = nodes_text(rules.spares)
    if job.namespace:
        return "spares: Kubernetes chooses the new pod's node"
    if job.in_container:
        for_migration = f"; for a migration, on {spare_names}" if spare_names else ""
        return f"spares: the containers that wait for it{for_migration}"
    return f"spares: {spare_names or 'from the scheduler'}"


def _cost(seconds: float, pause: float, mtbf: float) -> dict[str, float]:
    paused, lost = lost_fractions(seconds, pause, mtbf)
    return {"interval_seconds": seconds, "paused": paused, "lost": lost}


def next_runs(
    job: ScheduledJob, last_run: LastRun | None, now: Instant, count: int = RUNS
) -> list[PlannedRun]:
    """Return the times and reasons of a job's next takes, assuming that each succeeds instantly."""
    if last_run is None or last_run.incarnation != job.incarnation:
        last_run = LastRun.initial(job, now)
    runs: list[PlannedRun] = []
    while len(runs) < count:
        next_run = due.next_run(job, last_run, now)
        if next_run is None:
            break
        # Advance the clock to that take, and pretend that it has succeeded.
        ticks = max(next_run.ticks, now.ticks)
        now = Instant(now.wall_at(ticks), ticks)
        runs.append(PlannedRun(datetime.fromtimestamp(now.wall, UTC), next_run.why))
        last_run = due.begin_run(job, last_run, next_run.why, now)
        last_run = due.end_run(job, last_run, next_run.why, RunOutcome.GOOD, now)
    return runs
