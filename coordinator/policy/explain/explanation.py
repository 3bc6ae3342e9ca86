"""How a policy file applies to the running jobs: next runs, the chosen interval, retention."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Any

from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_job
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import Job, Rules, assign, interval, retention_policy, timing
from cw_snapshot.coordinator.policy.explain.own_checkpoints import Comparison, compare
from cw_snapshot.coordinator.policy.healing.decisions import Chart, moves_left
from cw_snapshot.coordinator.policy.healing.state_store import Charts
from cw_snapshot.coordinator.policy.jobs.state import JobMemory, Task
from cw_snapshot.coordinator.policy.keeping import verdicts
from cw_snapshot.coordinator.policy.schedule import due
from cw_snapshot.coordinator.policy.schedule.clocks import Now
from cw_snapshot.coordinator.policy.schedule.due import Outcome, Past, Watched, Why
from cw_snapshot.coordinator.policy.schedule.interval import Choice, cost
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import Verdict

RUNS = 10
INTERVALS = (300, 600, 1200, 1800, 3600, 7200, 14400, 28800)
"""The intervals of the cost table, in seconds."""


@dataclass(frozen=True, slots=True)
class Run:
    at: datetime
    """UTC."""
    why: Why


@dataclass(slots=True)
class Explanation:
    """What happens to one job."""

    job: str
    policy: str | None
    """None: no policy selects it."""
    paused: bool = False
    runs: list[Run] = field(default_factory=list)
    interval: Choice | None = None
    """What `optimal` chose."""
    costs: list[dict[str, float]] = field(default_factory=list)
    """Per interval in seconds: the fractions of time lost to pauses and to repeated work."""
    verdicts: list[Verdict] = field(default_factory=list)
    measured: tuple[float, float] | None = None
    """Pause and mean time between failures, in seconds, of a job with `optimal` that was taken."""
    own_checkpoints: Comparison | None = None
    notes: list[str] = field(default_factory=list)
    """What triggers do, and what they can't."""
    message: str = ""
    """The message of the last failure."""

    def to_json(self) -> dict[str, Any]:
        chosen = self.interval
        return {
            "job": self.job,
            "policy": self.policy,
            "paused": self.paused,
            "runs": [{"at": r.at.isoformat(timespec="seconds"), "why": r.why.value} for r in self.runs],
            "interval": {"seconds": chosen.seconds, "why": chosen.why} if chosen else None,
            "costs": self.costs,
            "own_checkpoints": asdict(self.own_checkpoints) if self.own_checkpoints else None,
            "retention": [
                {"snapshot": v.ref.snapshot, "keep": v.stays, "reasons": list(v.reasons)}
                for v in self.verdicts
            ],
            "notes": self.notes,
            "message": self.message,
        }


def explain(
    document: PolicyDocument,
    jobs: Sequence[Job],
    memory: Callable[[str], JobMemory],
    repository: Repository | None,
    now: Now,
    charts: Charts | None = None,
) -> list[Explanation]:
    """What happens to each job.

    :param memory: the stored history of a job.
    :param repository: None leaves retention out.
    """
    rules = assign(document, jobs)
    found = [_one(job, rules.get(job.id), memory(job.id).of(job.owner), repository, now) for job in jobs]
    for job, one in zip(jobs, found, strict=True):
        if job.id in rules and rules[job.id].heals:
            one.notes += _healing(rules[job.id], job, charts.of(job.id, now) if charts else Chart(), now)
    return found


def _one(
    job: Job, rules: Rules | None, memory: JobMemory, repository: Repository | None, now: Now
) -> Explanation:
    if rules is None:
        return Explanation(job.id, None)
    measured = memory.story.measured()
    watched = Watched(job.id, job.incarnation, job.begun, timing(rules, job, measured), job.limit)
    found = Explanation(job.id, rules.policy, rules.paused, message=memory.story.message)
    found.runs = next_runs(watched, memory.pasts.get(Task.TAKE), now)
    found.notes = [*_notes(rules, job)]
    found.interval = interval(rules, job, measured)
    if rules.schedule is not None and rules.schedule.optimal is not None and measured.pause is not None:
        mtbf = rules.schedule.optimal.mtbf_per_node.total_seconds() / job.nodes
        found.measured = (measured.pause, mtbf)
        found.costs = [_cost(seconds, measured.pause, mtbf) for seconds in INTERVALS]
        assert found.interval is not None
        found.own_checkpoints = compare(
            rules.schedule.optimal,
            pause=measured.pause,
            interval=found.interval.seconds,
            durable=measured.durable,
            mtbf=mtbf,
            seen_bytes=memory.story.seen_bytes,
        )
    if repository is not None:
        found.notes += notes_of_job(repository, job.id)
    if repository is not None and rules.retention is not None:
        policy = retention_policy(rules.retention, rules.zone)
        found.verdicts = verdicts(repository, job.id, policy, job.owner)
    return found


def _notes(rules: Rules, job: Job) -> Iterator[str]:
    if rules.paused:
        return
    if rules.on_notice:
        yield "also at once when the runner gets SIGUSR1"
    for trigger, event in (("on_eviction", "its pod is deleted"), ("on_drain", "its node is cordoned")):
        if trigger in rules.pod_triggers:
            idle = f"its pod is not known: the trigger {trigger} does nothing"
            yield f"also at once when {event}" if job.pod else idle
    if rules.before_limit is not None and job.limit is None:
        yield "its time limit is not known: the trigger before_time_limit does nothing"


def _healing(rules: Rules, job: Job, chart: Chart, now: Now) -> Iterator[str]:
    if job.namespace or not job.hosts:
        yield "it was not started with --nodes: on_node_loss and migrate do nothing"
        return
    if recover := rules.recover:
        left = max(0, recover.tries - chart.tries)
        causes = "a node loss or a GPU's failure" if recover.failed_gpus else "a node loss"
        yield f"recovered after {causes}; {left} of {recover.tries} tries left"
        if recover.lease:
            yield f"gets a lease of {recover.lease.total_seconds():g} s, unless it has one"
        else:
            yield "the policy arms no lease: unless the job has one, only the scheduler can prove a death"
    if migrate := rules.migrate:
        left = moves_left(chart, migrate, now.ticks)
        yield f"moved on {', '.join(migrate.on)}; {left} of {migrate.per_hour} moves left in this hour"
    yield f"spares: {', '.join(rules.spares) or 'from the scheduler'}"


def _cost(seconds: float, pause: float, mtbf: float) -> dict[str, float]:
    paused, lost = cost(seconds, pause, mtbf)
    return {"interval_seconds": seconds, "paused": paused, "lost": lost}


def next_runs(job: Watched, past: Past | None, now: Now, count: int = RUNS) -> list[Run]:
    """The next runs of a job, assuming that each succeeds instantly."""
    if past is None or past.incarnation != job.incarnation:
        past = Past.first(job, now)
    runs: list[Run] = []
    while len(runs) < count and (found := due.due(job, past, now)) is not None:
        ticks = max(found.ticks, now.ticks)
        now = Now(now.wall_at(ticks), ticks)
        runs.append(Run(datetime.fromtimestamp(now.wall, UTC), found.why))
        past = due.end(job, due.begin(job, past, found.why, now), found.why, Outcome.GOOD, now)
    return runs
