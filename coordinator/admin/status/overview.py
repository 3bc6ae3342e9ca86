"""Collects the data of the status page, without secrets. What can't be read is listed; the rest is still
shown.

:func:`read_overview` fills one `JobOverview` for each job, in three stages:

1. Read the records of jobs, operations and policies (`recorded_facts.py`).
2. Ask the nodes, Slurm, Kubernetes, the repository and the network's probes (`remote_facts.py`).
3. Assess each job's risk and outage, and hide secrets.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.admin.status import remote_facts
from cw_snapshot.coordinator.admin.status.facts import StatusFacts
from cw_snapshot.coordinator.admin.status.nccl_plugins import PluginUse
from cw_snapshot.coordinator.admin.status.outages import (
    NodeOverview,
    OutageReport,
    assess_outage,
    doubt_of,
    versions_of,
)
from cw_snapshot.coordinator.admin.status.recorded_facts import read_facts
from cw_snapshot.coordinator.admin.status.risk import (
    JobOverview,
    Risk,
    RiskLevel,
    TimelineEvent,
    assess_risk,
    by_urgency,
)
from cw_snapshot.coordinator.config.open_repository import repository_name
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.fleet.view import FleetView, combined
from cw_snapshot.coordinator.protocol.lifecycle.protection import TakeStatus
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.fleet_report import FleetReport
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome
from cw_snapshot.coordinator.records.recovery_history import PastRecovery
from cw_snapshot.coordinator.records.store.interface import StoreHealth
from cw_snapshot.coordinator.slurm.rules.view import JobSnapshotStatus, view_of

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdict

_SETBACK_SECONDS = 86400


@dataclass(frozen=True, slots=True)
class StatusOverview:
    """The state of all jobs at one moment, for the status page."""

    host: str
    repository: str
    at: float
    """When the overview was made, in seconds since 1970."""
    runner: bool
    """Whether a policy runner is active."""
    jobs: list[Risk]
    """Each job with the assessment of what a failure would cost it, most urgent first."""
    unread: list[str]
    """A message for each record, node or snapshot that could not be read."""
    prune_failure: str = ""
    outages: list[OutageReport] = field(default_factory=list)
    """The jobs that are down, the longest first."""
    nodes: list[NodeOverview] = field(default_factory=list)
    store: StoreHealth | None = None
    """None if the cluster has no shared store."""
    warnings: list[str] = field(default_factory=list)
    """What endangers the cluster's jobs, each with its fix."""
    series: dict[str, list[TimelineEvent]] = field(default_factory=dict)
    """By name, the recent checkpoints or versions of weights, oldest first. They are no job's."""
    network: NetworkVerdict | None = None
    """None unless probes are always on."""
    recoveries: list[PastRecovery] = field(default_factory=list)
    fleet: FleetView | None = None
    """How many of Slurm's or Kubernetes' jobs are protected. None unless a scheduler has listed its jobs."""
    setbacks: list[CountedOutcome] = field(default_factory=list)
    """The unchanged jobs that were not saved, were harmed or started anew within a day, the newest first."""
    report: FleetReport = field(default_factory=FleetReport)
    """The budgets, and what observed jobs would need. Empty unless a leader has published that lately."""
    nccl_plugins: list[PluginUse] = field(default_factory=list)


def read_overview(settings: Settings, limit: timedelta, *, snapshots: bool = True) -> StatusOverview:
    """Read the state directory, the cluster's store, the nodes and the repository. Forks: the caller must
    have no threads, and must not have used the store.

    :param limit: how long to wait for each of the last three.
    :param snapshots: False leaves out the repository and the network's probes.
    """
    facts = read_facts(settings, limit)
    remote_facts.ask_nodes(facts, settings, limit)
    remote_facts.ask_slurm(facts, settings, limit)
    remote_facts.ask_kubernetes(facts, settings, limit)
    remote_facts.ask_nccl_plugins(facts, settings, limit)
    if snapshots:
        remote_facts.ask_repository(facts, settings, limit)
        remote_facts.ask_probes(facts, settings, limit)  # last: its answer loads numpy, which starts threads
    return _assess(facts, settings)


def _assess(facts: StatusFacts, settings: Settings) -> StatusOverview:
    now = runtime.time()
    risks = []
    outages = []
    for job in facts.jobs.values():
        # This stays if the assessment below raises.
        risk = Risk(job, RiskLevel.RISK, ["its records are damaged"])
        with facts.noting_errors(f"job {job.id}"):
            runner = facts.has_leader if job.id in facts.leaders_jobs else facts.has_local_runner
            outage = assess_outage(job, facts.nodes, runner=runner, store_usable=facts.store_usable)
            if outage:
                job.state = "down"
                outages.append(outage)
            job.doubt = doubt_of(job, facts.nodes, now)
            risk = assess_risk(job, now, runner=runner, schedule_note=_why_schedule_is_unknown(facts, job))
        risks.append(risk)
    outages.sort(key=lambda outage: (outage.since or now, outage.job))

    repository = repository_name(settings) or ""
    nodes = list(facts.nodes.values())
    texts = [*(outage.why for outage in outages), *(node.drained for node in nodes)]
    setbacks = [setback for setback in reversed(facts.setbacks) if now - setback.at < _SETBACK_SECONDS]
    texts += [setback.evidence for setback in setbacks]
    for entries in facts.series.values():
        texts += [entry.text for entry in entries]
    redacted = _redact(facts, repository, facts.prune_failure, *facts.read_errors, *texts)
    fleet, report = _fleet_and_report(facts, now)  # after the redaction, since the view quotes failures
    return StatusOverview(
        host=records.host(),
        repository=redacted[repository],
        at=now,
        runner=facts.has_local_runner or facts.has_leader,
        jobs=sorted(_with_verdicts(_with_pods_schedules(risks, facts.pods), fleet), key=by_urgency),
        unread=[*dict.fromkeys(redacted[text] for text in facts.read_errors)],
        prune_failure=redacted[facts.prune_failure],
        outages=[replace(outage, why=redacted[outage.why]) for outage in outages],
        nodes=[replace(node, drained=redacted[node.drained]) for node in nodes],
        store=facts.store_health,
        warnings=facts.warnings,
        series={
            name: [replace(entry, text=redacted[entry.text]) for entry in entries]
            for name, entries in sorted(facts.series.items())
        },
        network=facts.network,
        recoveries=facts.recoveries,
        fleet=fleet,
        setbacks=[replace(setback, evidence=redacted[setback.evidence]) for setback in setbacks],
        report=report,
        nccl_plugins=facts.nccl_plugins,
    )


def _why_schedule_is_unknown(facts: StatusFacts, job: JobOverview) -> str:
    """Return what to say in place of "no schedule" if this machine could not see the job's schedule."""
    if job.id in facts.leaders_jobs:
        return "" if facts.store_usable else "its policy is unknown"
    # A job in pods is scheduled by the runner on the node of its first rank.
    return f"no schedule is known here; the agent on {job.nodes[0]} keeps it" if job.nodes else ""


def _fleet_and_report(facts: StatusFacts, now: float) -> tuple[FleetView | None, FleetReport]:
    report = facts.report if facts.report.is_current(now) else FleetReport()
    fleet = combined(_slurm_fleet(facts, now), facts.pods)
    fleet = fleet and fleet.with_other_versions(versions_of(facts.nodes.values()))
    return fleet and fleet.with_refusals(report.refused_owners), report


def _slurm_fleet(facts: StatusFacts, now: float) -> FleetView | None:
    if facts.slurm is None:
        return None
    statuses = [
        JobSnapshotStatus(
            _take_status(job),
            job.slurm_job,
            facts.owners[job.id],
            bool(job.stats.policy),
            job.nodes,
        )
        for job in facts.jobs.values()
        if job.may_run and job.slurm_job
    ]
    silent = {name for name, node in facts.nodes.items() if not node.answers}
    return view_of(facts.slurm, statuses, now, silent, has_runner=facts.has_leader)


def _take_status(job: JobOverview) -> TakeStatus:
    """Correct the runner's statistics by the repository, where snapshots may have been added or deleted."""
    if job.snapshots is None:
        return job.stats.take_status(job.id, is_restored=bool(job.restored_from))
    newest = job.newest
    stats = replace(
        job.stats,
        newest=newest.id if newest else "",
        newest_at=newest.at if newest else 0.0,
        begun_at=max(job.stats.begun_at, job.started or 0.0),
    )
    return stats.take_status(job.id)


def _with_pods_schedules(risks: list[Risk], pods: FleetView | None) -> Iterator[Risk]:
    """Drop the doubt about the schedule of a job in pods that is known to be protected.

    Only the agent of rank 0 has the schedule, and `kubectl exec ds/agent` picks any agent.
    """
    protected = {ours for job in (pods.protected if pods else []) for ours in job.job_ids}
    for risk in risks:
        doubts_only_schedule = len(risk.reasons) == 1 and not risk.job.stats.schedule
        is_settled = risk.level is RiskLevel.WATCH and doubts_only_schedule and risk.job.id in protected
        yield replace(risk, level=RiskLevel.SAFE, reasons=[]) if is_settled else risk


def _with_verdicts(risks: Iterable[Risk], fleet: FleetView | None) -> Iterator[Risk]:
    """Keep the list of our own jobs from calling one protected that the fleet's view does not."""
    jobs = fleet.jobs if fleet else []
    reasons = {ours: job.reason for job in jobs if job.code for ours in job.job_ids}
    for risk in risks:
        is_overruled = risk.level is RiskLevel.SAFE and risk.job.id in reasons
        yield replace(risk, level=RiskLevel.RISK, reasons=[reasons[risk.job.id]]) if is_overruled else risk


def _redact(facts: StatusFacts, *others: str) -> dict[str, str]:
    """Hide secrets in the commands, labels and messages of all jobs, in place, and return what becomes
    of the extra texts `others`. A secret found in one text, or in our environment, is hidden in all.
    """
    redactor = facts.redactor
    jobs = facts.jobs.values()
    redactor.learn(os.environ)
    texts = set(others)
    for job in jobs:
        texts.update((job.command, job.labels, job.same_step, job.mirror), job.stats.failing.values())
        texts.update(job.stats.public_failure(task) for task in job.stats.failing)
        texts.update((job.stats.refusal, job.stats.changing_files.evidence))
        texts.update(op.text for op in job.operations)
        texts.update(obstacle.message for obstacle in job.obstacles)
        texts.update(finding.evidence for finding in (*job.findings, *job.running_findings))
    hidden = redactor.hide_known_secrets([redactor.text(text) for text in texts])
    redacted = dict(zip(texts, hidden, strict=True))

    for job in jobs:
        job.stats.refusal = redacted[job.stats.refusal]
        changing = job.stats.changing_files
        job.stats.changing_files = replace(changing, evidence=redacted[changing.evidence])
        job.mirror = redacted[job.mirror]
        job.command = redacted[job.command]
        job.labels = redacted[job.labels]
        job.same_step = redacted[job.same_step]
        job.findings = [replace(finding, evidence=redacted[finding.evidence]) for finding in job.findings]
        job.running_findings = [
            replace(finding, evidence=redacted[finding.evidence]) for finding in job.running_findings
        ]
        job.obstacles = [replace(obstacle, message=redacted[obstacle.message]) for obstacle in job.obstacles]
        job.stats.failing = {task: redacted[job.stats.public_failure(task)] for task in job.stats.failing}
        for operation in job.operations:
            operation.text = redacted[operation.text]
    return redacted
