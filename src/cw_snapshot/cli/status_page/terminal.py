"""The status page's facts as text and as JSON, for `cluster status`.

Each element of `overview.jobs` is a `Risk`: a job, with the seconds of work that a failure now would undo
(`loss`). The *fleet* is all running jobs of Slurm or Kubernetes. Its `by_reason` groups the unprotected ones
by the fix that they need.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import TypedDict

import click

from cw_snapshot._text import first_lines, first_names, span_text
from cw_snapshot.cli.base.tables import print_table, printable, truncate
from cw_snapshot.cli.status_page.budget_texts import budget_lines, budget_warnings, observing_lines
from cw_snapshot.cli.status_page.headline import headline_of
from cw_snapshot.cli.status_page.texts import (
    LONGEST,
    fleet_jobs_text,
    setback_text,
    utc_text,
    waiting_text,
)
from cw_snapshot.coordinator.admin.status.nccl_plugins import plugin_lines
from cw_snapshot.coordinator.admin.status.outages import NodeOverview, OutageReport
from cw_snapshot.coordinator.admin.status.overview import StatusOverview
from cw_snapshot.coordinator.admin.status.risk import Risk, RiskLevel
from cw_snapshot.coordinator.policy.fleet.reasons import SHORT_GRACE_FIX
from cw_snapshot.coordinator.policy.fleet.view import FleetView, FleetViewJson
from cw_snapshot.coordinator.records.slurm.job_record import number_in_id
from cw_snapshot.coordinator.schedulers.host_lists import compress

_NAMED_JOBS = 5
_MOST_ROWS = 20
"""Of each table and list. The most urgent come first, and `--json` has all."""


class _JobRiskJson(TypedDict):
    id: str
    state: str
    nodes: list[str]
    level: str
    reasons: list[str]
    at_risk_seconds: float | None


class ClusterStatusJson(TypedDict):
    headline: str
    at: float
    runner: bool
    nodes: list[dict[str, object]]
    free_spares: list[str] | None
    jobs: list[_JobRiskJson]
    fleet: FleetViewJson | None
    budgets: dict[str, object] | None
    nccl_plugins: list[dict[str, object]]
    setbacks: list[dict[str, object]]
    down: list[dict[str, object]]
    warnings: list[str]
    unread: list[str]


def to_json(overview: StatusOverview) -> ClusterStatusJson:
    """Return the document `cluster-status`."""
    _, headline = headline_of(overview)
    return {
        "headline": headline,
        "at": overview.at,
        "runner": overview.runner,
        "nodes": [node.to_json() | {"drained": node.drained or None} for node in overview.nodes],
        "free_spares": _free_spares(overview) if overview.nodes else None,
        "jobs": [
            {
                "id": risk.job.id,
                "state": risk.job.state,
                "nodes": risk.job.nodes,
                "level": risk.level.name.lower(),
                "reasons": risk.reasons,
                "at_risk_seconds": risk.loss,
            }
            for risk in _current_jobs(overview)
        ],
        "fleet": overview.fleet.to_json() if overview.fleet else None,
        "budgets": asdict(overview.report) if overview.report.at else None,
        "nccl_plugins": [asdict(use) for use in overview.nccl_plugins],
        "setbacks": [
            {name: getattr(setback, name) for name in ("job", "outcome", "cause", "at", "evidence")}
            for setback in overview.setbacks
        ],
        "down": [asdict(outage) for outage in overview.outages],
        "warnings": _warnings(overview),
        "unread": overview.unread,
    }


def print_overview(overview: StatusOverview) -> None:
    """Print the verdict first, then the outages, the nodes, the jobs, and what could not be read."""
    _, headline = headline_of(overview)
    click.echo(f"{headline}  ({utc_text(overview.at)} UTC)")
    for outage in overview.outages[:_MOST_ROWS]:
        _print_lines(["", *_outage_lines(outage, overview.at)])
    _print_rest(len(overview.outages), "jobs are down")
    if overview.fleet:
        _print_lines(list(_fleet_lines(overview.fleet, headline)))
    totals = [*observing_lines(overview.fleet, overview.report), *budget_lines(overview.report)]
    totals += plugin_lines(overview.nccl_plugins)
    if totals:
        _print_lines(["", *totals])
    if overview.setbacks:
        lines = [f"  {setback.job}: {setback_text(setback)}" for setback in overview.setbacks[:_NAMED_JOBS]]
        _print_lines(["", "The newest setbacks of the last 24 h; `cluster savings` counts all:", *lines])
    if overview.nodes:
        click.echo()
        rows = _node_rows(overview, names_jobs=True)
        if len(rows) > _MOST_ROWS:
            rows = _node_rows(overview, names_jobs=False)
        print_table(("NODES", "STATE", "USE"), rows[:_MOST_ROWS])
        _print_rest(len(rows), "groups of nodes")
        answering = sum(node.answers or bool(node.other_version) for node in overview.nodes)
        spares = compress(_free_spares(overview)) or "none"
        _print_lines([f"{answering:,} of {len(overview.nodes):,} nodes answer; free spares: {spares}"])
    jobs = _current_jobs(overview)
    if jobs:
        click.echo()
        worst_jobs = [_job_row(risk) for risk in jobs[:_MOST_ROWS]]
        print_table(("JOB", "STATE", "NODES", "WORK AT RISK", "NOTES"), worst_jobs)
        _print_rest(len(jobs), "jobs, which are less urgent")
    remarks = first_lines([f"warning: {text}" for text in _warnings(overview)], _MOST_ROWS)
    remarks += first_lines([f"not checked: {text}" for text in overview.unread], _MOST_ROWS)
    if remarks:
        _print_lines(["", *remarks])


def _print_rest(count: int, what: str) -> None:
    if count > _MOST_ROWS:
        click.echo(f"and {count - _MOST_ROWS:,} more {what}; --json lists all")


def _print_lines(lines: list[str]) -> None:
    for line in lines:
        click.echo(printable(line.replace("\n", " ")))


def _free_spares(overview: StatusOverview) -> list[str]:
    return [node.name for node in overview.nodes if node.is_free_spare]


def _current_jobs(overview: StatusOverview) -> list[Risk]:
    """Leave out the jobs that have ended as they should."""
    return [risk for risk in overview.jobs if risk.level is not RiskLevel.OVER]


def _warnings(overview: StatusOverview) -> list[str]:
    warnings = [*budget_warnings(overview.report), *overview.warnings]
    store = overview.store
    if store:
        if not store.usable:
            warnings.append(f"the cluster store can't be used: {store.summary}")
        warnings += [*store.failures, *store.warnings]
    for risk in overview.jobs:
        warnings += [f"job {risk.job.id}: {obstacle}" for obstacle in risk.job.obstacles]
    if overview.prune_failure:
        warnings.append(f"pruning fails: {overview.prune_failure}")
    return warnings


def _fleet_lines(fleet: FleetView, headline: str) -> Iterator[str]:
    if fleet.headline != headline:
        yield from ("", fleet.headline)
    if fleet.jobs:
        saved = len(fleet.saved_at_notice)
        yield f"  with a fresh snapshot: {len(fleet.fresh):,}; known to be saved at a notice: {saved:,}"
    for jobs in fleet.by_reason[:_MOST_ROWS]:
        yield f"  {fleet_jobs_text(jobs)}: {truncate(jobs[0].explanation, LONGEST)}"
        yield f"    Fix: {jobs[0].fix}"
    if len(fleet.by_reason) > _MOST_ROWS:
        yield f"  and {len(fleet.by_reason) - _MOST_ROWS:,} more reasons; --json lists all"
    for jobs in fleet.short_of_grace[:_NAMED_JOBS]:
        yield f"  {fleet_jobs_text(jobs)}: {jobs[0].short_grace_text}"
        yield f"    Fix: {SHORT_GRACE_FIX}"
    for jobs in fleet.by_gpu_costs[:_NAMED_JOBS]:
        yield f"  {fleet_jobs_text(jobs)}: for its takes, {jobs[0].gpu_costs}"
    for job in fleet.restarted[:_NAMED_JOBS]:
        yield f"  {fleet_jobs_text([job])} has started from the top: {truncate(job.started_anew, LONGEST)}"
    for waiting in fleet.waiting[:_MOST_ROWS]:
        yield f"  {truncate(waiting_text(waiting), LONGEST)}"
    if len(fleet.waiting) > _MOST_ROWS:
        yield f"  and {len(fleet.waiting) - _MOST_ROWS:,} more jobs wait; --json lists all"


def _outage_lines(outage: OutageReport, now: float) -> Iterator[str]:
    duration = "" if outage.since is None else f" for {span_text(now - outage.since)}"
    yield f"job {outage.job} is down{duration}: {outage.cause}"
    who = "The policy" if outage.by_policy else "The job"
    yield f"  {who} waits for {outage.waits_for}. {outage.why}".rstrip()
    if outage.redo is not None:
        yield f"  Work to redo: {span_text(outage.redo)}."
    if outage.command:
        yield f"  {outage.condition or 'Type'}:"
        yield f"    {outage.command}"


def _node_rows(overview: StatusOverview, *, names_jobs: bool) -> list[tuple[str, str, str]]:
    """Return a row for each group of nodes that are alike, so that thousands fit on a screen.
    Nodes that don't answer come first.
    """
    groups: dict[tuple[str, str], list[str]] = {}
    slurm_jobs = {risk.job.id: risk.job.slurm_job for risk in overview.jobs}
    for node in sorted(overview.nodes, key=lambda node: node.answers):
        use = _use(node, slurm_jobs, names_jobs=names_jobs)
        groups.setdefault((node.condition.word, use), []).append(node.name)
    return [(compress(names), state, use) for (state, use), names in groups.items()]


def _use(node: NodeOverview, slurm_jobs: Mapping[str, str], *, names_jobs: bool) -> str:
    """:param slurm_jobs: by the id of each of our jobs, the Slurm job that it runs in."""
    ours = {slurm_jobs.get(job) for job in node.jobs}
    others = [name for name in node.slurm_jobs if name not in ours]
    uses = []
    if not names_jobs and (node.jobs or others):
        uses.append("in use")
    if names_jobs and node.jobs:
        uses.append(f"job {first_names(node.jobs, _NAMED_JOBS)}")
    if names_jobs and others:
        uses.append(f"Slurm job {first_names(others, _NAMED_JOBS)}")
    if node.drained:
        uses.append(f"drained: {node.drained}")
    if node.is_free_spare:
        uses.append("free spare")
    return "; ".join(uses) or "-"


def _job_row(risk: Risk) -> tuple[str, ...]:
    job = risk.job
    at_risk = "unknown" if job.may_run else "-"
    if risk.loss is not None:
        at_risk = span_text(risk.loss)
    # A job that resumes another keeps its id, and an array's task has a number of its own.
    is_renamed = job.slurm_job and str(number_in_id(job.id)) not in ("0", job.slurm_job)
    return (
        job.id,
        f"{job.state} as {job.slurm_job}" if is_renamed and job.may_run else job.state,
        compress(job.nodes) or "this machine",
        at_risk,
        "; ".join(risk.reasons) or "protected",
    )
