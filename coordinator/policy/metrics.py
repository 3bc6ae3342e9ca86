"""The policy runner's Prometheus metrics, served on an endpoint or written to a text file for the node
exporter.

The metric to alert on is `cw_snapshot_safe_timestamp_seconds`: the time up to which a job's work would
survive a failure. It is a timestamp rather than an age, so the alert fires even if the runner has died and no
longer updates it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from prometheus_client import CollectorRegistry, write_to_textfile
from prometheus_client.core import Metric

from cw_snapshot.coordinator.diagnostics.fabric.monitor import FabricMonitor, LatestVerdict
from cw_snapshot.coordinator.policy.election import Election
from cw_snapshot.coordinator.policy.healing.decisions import migrations_left
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, JobStats, PolicyJobState, PolicyTask
from cw_snapshot.coordinator.policy.metric_help import counter, gauge

_GAUGES = (
    "safe_timestamp_seconds",
    "recoverable_timestamp_seconds",
    "pause_seconds",
    "durable_seconds",
    "seen_bytes",
    "stored_bytes",
    "verified_timestamp_seconds",
    "drilled_timestamp_seconds",
    "failures_in_a_row",
)

_PREDECLARED_FAILURES = {"verify-failed": 0, "drill-failed": 0}
"""The error codes whose failure counters are exported as 0 before any failure has happened. Prometheus sees
no increase in a counter that first appears as 1, so an alert would miss the first failure.
"""


class PolicyMetrics:
    """The Prometheus metrics of all jobs that a policy selects.

    :param supervisors: the state of each job that is recovered or migrated automatically; read at each
        update.
    :param recoverable: for some jobs, when their newest snapshot in the agents' caches was taken.
    :param expiries: the first expiry of each kind of certificate, by kind and node.
    :param fabric: its newest reading is exported, if this runner leads.
    :param nodes: returns the newest metrics of the cluster's nodes.
    """

    def __init__(
        self,
        textfile: Path | None = None,
        supervisors: Iterable[JobSupervisor] = (),
        recoverable: Callable[[], dict[str, float]] = dict,
        expiries: Callable[[], dict[tuple[str, str], float]] = dict,
        election: Election | None = None,
        fabric: FabricMonitor | None = None,
        nodes: Callable[[], list[Metric]] = list,
    ) -> None:
        self._nodes = nodes
        self._expiries = expiries
        self._fabric = fabric
        self._supervisors = supervisors
        self._recoverable = recoverable
        self._textfile = textfile
        self._election = election
        self._registry = CollectorRegistry()
        self._families: list[Metric] = []
        self._registry.register(self)
        self.publish: Callable[[list[Metric]], None] = lambda _: None
        """A callback that receives the metrics after each update."""

    def update(self, job_states: dict[str, PolicyJobState], watched: set[str]) -> None:
        """Recompute the metrics of the watched jobs, and publish them."""
        families = [
            *_snapshot_families({job: job_states[job] for job in sorted(watched)}, self._recoverable())
        ]
        if REPOSITORY in job_states:
            is_failing = PolicyTask.PRUNE.value in job_states[REPOSITORY].stats.failing
            families.append(gauge("prune_failing", is_failing))
        families += _healing_families(self._supervisors)
        families.append(_obstacle_family({job: job_states[job].stats for job in watched}, self._supervisors))
        families += _expiry_families(self._expiries())
        if self._election and self._election.status.has_store:
            families += _election_families(self._election)
        leads = self._election is None or self._election.leads
        if self._fabric and leads:
            families += _network_families(self._fabric.newest)
        families += self._nodes()
        self._families = families
        self.publish(families)
        if self._textfile is not None:
            write_to_textfile(str(self._textfile), self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. The Prometheus registry calls this."""
        yield from self._families


def _snapshot_families(
    job_states: dict[str, PolicyJobState], recoverable: dict[str, float]
) -> Iterator[Metric]:
    gauges = {name: gauge(name) for name in _GAUGES}
    takes = counter("takes_total")
    failures = counter("failures_total")
    phases = gauge("phase_seconds")
    deleted = counter("deleted_total")
    refused = gauge("cannot_take")
    for job, job_state in job_states.items():
        stats = job_state.stats
        labels = (job, job_state.stats.policy)
        for name, value in _values(job_state, stats).items():
            gauges[name].add_metric(labels, value)
        gauges["recoverable_timestamp_seconds"].add_metric(
            labels, max(stats.safe_at, recoverable.get(job, 0.0))
        )
        takes.add_metric(labels, stats.good)
        deleted.add_metric(labels, stats.deleted)
        for code, count in {**_PREDECLARED_FAILURES, **stats.failed}.items():
            failures.add_metric((*labels, code), count)
        for phase, seconds in stats.phases.items():
            phases.add_metric((*labels, phase), seconds)
        for code in job_state.refusals:
            refused.add_metric((*labels, code), 1)
    yield from gauges.values()
    yield from (takes, failures, deleted, phases, refused)


def _obstacle_family(stats: dict[str, JobStats], supervisors: Iterable[JobSupervisor]) -> Metric:
    family = gauge("cannot_heal")
    jobs = [(job, job_stats.policy, job_stats.obstacles) for job, job_stats in stats.items()]
    jobs += [
        (supervisor.job, supervisor.rules.policy, supervisor.obstacles)
        for supervisor in supervisors
        if supervisor.is_active
    ]

    label_sets: set[tuple[str, ...]] = set()
    for job, policy, obstacles in jobs:
        label_sets.update((job, policy, obstacle.action, obstacle.code) for obstacle in obstacles)
    for labels in sorted(label_sets):
        family.add_metric(labels, 1)
    return family


def _expiry_families(expiries: dict[tuple[str, str], float]) -> Iterator[Metric]:
    if expiries:
        family = gauge("certificate_expiry_timestamp_seconds")
        for labels, end in expiries.items():
            family.add_metric(labels, end)
        yield family


def _network_families(reading: LatestVerdict) -> Iterator[Metric]:
    verdict = reading.verdict
    if verdict is None and not reading.problem:
        return
    states = gauge("network_verdict")
    current_state = verdict.state if verdict else "unread"
    for state in ("clear", "unsure", "faulty", "unread"):
        states.add_metric([state], state == current_state)
    yield states
    if verdict is None:
        return
    faults = gauge("network_fault_ratio")
    shares = {
        (fault.link.source, fault.link.target, fault.link.port or "", fault.symptom): fault.share
        for fault in verdict.faults
    }
    for labels, share in shares.items():
        faults.add_metric(labels, share)
    links = gauge("network_links")
    links.add_metric(["seen"], verdict.seen)
    links.add_metric(["unknown"], verdict.unknown_count)
    read_at = gauge("network_read_timestamp_seconds")
    read_at.add_metric([], reading.at)
    yield from (faults, links, read_at)


def _values(job_state: PolicyJobState, stats: JobStats) -> dict[str, float]:
    last_run = job_state.last_runs.get(PolicyTask.TAKE)
    return {
        "safe_timestamp_seconds": stats.safe_at,
        "pause_seconds": stats.pauses[-1] if stats.pauses else 0.0,
        "durable_seconds": stats.durables[-1] if stats.durables else 0.0,
        "seen_bytes": stats.seen_bytes,
        "stored_bytes": stats.stored_bytes,
        "verified_timestamp_seconds": stats.verified_at,
        "drilled_timestamp_seconds": stats.drilled_at,
        "failures_in_a_row": last_run.failures if last_run else 0,
    }


def _election_families(election: Election) -> Iterator[Metric]:
    status = election.status
    leads = gauge("runner_leads")
    leads.add_metric([status.leader], election.leads)
    yield leads
    yield gauge("runner_policy_differs", status.differs)
    yield gauge("cluster_store_up", not status.away)


def _healing_families(supervisors: Iterable[JobSupervisor]) -> Iterator[Metric]:
    """Yield the Prometheus metrics about automatic recovery and migration. Unlike a job's other metrics, they
    are still exported while it is down.
    """
    families: dict[str, Metric] = {}
    for supervisor in supervisors:
        has_anything_to_show = supervisor.whole or supervisor.issues or supervisor.lost
        if not has_anything_to_show and supervisor.state.watched is None:
            continue  # the job has ended
        has_term_ended = supervisor.rules.term and not supervisor.is_active
        if has_term_ended:
            continue  # another runner may export them by now
        for name, labels, value in _healing_samples(supervisor):
            if name not in families:
                families[name] = counter(name) if name.endswith("_total") else gauge(name)
            job_labels = {"job_id": supervisor.job, "policy": supervisor.rules.policy}
            families[name].add_sample(f"cw_snapshot_{name}", job_labels | labels, value)
    yield from families.values()


def _healing_samples(supervisor: JobSupervisor) -> Iterator[tuple[str, dict[str, str], float]]:
    """Yield the name, the extra labels and the value of each of a job's healing metrics."""
    state = supervisor.state
    rules = supervisor.rules
    if rules.recover:
        for result in ("ok", "failed"):
            yield "recoveries_total", {"result": result}, state.counts.get(f"recover:{result}", 0)
        yield "lost_nodes", {}, len(supervisor.lost)
        yield "recovery_tries_left", {}, max(0, rules.recover.tries - state.tries)
        yield "recovery_outage_seconds", {}, state.outage_seconds
        yield "recovery_redone_seconds", {}, state.redone_seconds
    if supervisor.witness_margin is not None:
        yield "witness_margin", {}, supervisor.witness_margin
    if rules.migrate:
        for result in ("moved", "restarted", "failed"):
            yield "moves_total", {"result": result}, state.counts.get(f"migrate:{result}", 0)
        yield "moves_left", {}, migrations_left(state, rules.migrate, supervisor.ticks)
    for node, sign, fatal in sorted({(issue.node, issue.sign, issue.fatal) for issue in supervisor.issues}):
        yield "sick_node", {"node": node, "sign": sign, "fatal": str(fatal).lower()}, 1
    straggler = supervisor.straggler
    if straggler:
        culprit = {
            "kind": straggler.kind,
            "node": straggler.node,
            "rank": straggler.rank,
            "link": straggler.link,
        }
        yield "straggler", {label: "" if value is None else str(value) for label, value in culprit.items()}, 1
    yield from _rail_samples(supervisor)


def _rail_samples(supervisor: JobSupervisor) -> Iterator[tuple[str, dict[str, str], float]]:
    """Yield the metrics of each RDMA port ("rail") that the job uses, summed over its ranks."""
    totals: Counter[tuple[str, str, str]] = Counter()
    for use in supervisor.rails:
        totals["rail_connections", use.node, use.nic] += use.lanes_up
        totals["rail_connections_away", use.node, use.nic] += use.away
        totals["rail_disabled", use.node, use.nic] |= use.state == "disabled"
        totals["rail_switches_total", use.node, use.nic] += use.switches
        totals["rail_bytes_total", use.node, use.nic] += use.sent + use.received
    for (name, node, rail), total in sorted(totals.items()):
        yield name, {"node": node, "rail": rail}, total
