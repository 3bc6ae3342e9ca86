"""Leaving living nodes for spares: by a move, or else by a take that stops the job and a restore."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.cluster.interrupted_migration import located
from cw_snapshot.coordinator.migration.migrate import migrate
from cw_snapshot.coordinator.migration.plan import MoveReport, MoveRequest
from cw_snapshot.coordinator.open_repository import open_repository
from cw_snapshot.coordinator.operations.cluster_executor import AgentSite
from cw_snapshot.coordinator.operations.executor import Progress
from cw_snapshot.coordinator.operations.failures import MoveAbortedError
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.recovery.node_survey import census
from cw_snapshot.coordinator.recovery.spares import Exchange
from cw_snapshot.coordinator.schedulers import scheduler_of
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.format.commit import SnapshotRef

_NO_BETTER = ("busy", "container-stays", "restore-refused", "placement")
"""Refusals of a move that a restart would meet, too."""


class NotRestartedError(CwError):
    """Job {job} was stopped with the snapshot {snapshot}, and could not be restored.

    Fix: resolve the cause, then `cw-snapshot recover {job}`.
    """

    code = "not-restarted"
    exit_code = ExitCode.HARMED


@dataclass(frozen=True, slots=True)
class Evacuation:
    """The options of `migrate` that bring the scheduler in."""

    or_restart: bool
    gpu: bool
    drain: str | None


def evacuate(request: MoveRequest, how: Evacuation, site: AgentSite, progress: Progress) -> MoveReport:
    """:raises CwError: with the exit codes of :func:`migrate`."""
    jobs, notes = site.store.cluster, list[str]()
    job = located(jobs, site.job(request.job), site.cluster)
    request.check(job)
    found = census(job.id, site.cluster, site.cluster.nodes)
    exchange = Exchange(job, jobs, site.cluster, scheduler_of(job, site.settings), notes)
    with exchange.of(request.sources, request.destinations, found, how.drain) as spares:
        try:
            report = migrate(replace(request, destinations=list(spares.values())), site, progress)
        except CwError as error:
            if not how.or_restart or error.exit_code is not ExitCode.REFUSED or error.code in _NO_BETTER:
                raise
            notes += [f"not moved alive: {line}" for line in error.evidence or [error.message]]
            with jobs.returning(job.id):
                saving = TakeRequest(job.id, stop=True, force=request.force, gpu=how.gpu, restart=True)
                report = _restart(saving, spares, site, progress)
    report.notes += notes
    return report


def _restart(saving: TakeRequest, spares: dict[str, str], site: AgentSite, progress: Progress) -> MoveReport:
    jobs, job, repository = site.store.cluster, site.job(saving.job), open_repository(site.settings)

    def on(nodes: list[str]) -> AgentSite:
        return AgentSite(site.store, site.settings, nodes, site.cluster)

    begun = time.monotonic()
    jobs.note(job, leaving=list(spares))  # should we die after the take, `recover` knows that it must go on
    try:
        taken = take(saving, on(job.nodes), repository, progress)
    except CwError as error:
        if error.exit_code is ExitCode.HARMED:
            raise
        jobs.note(job, leaving=[])
        raise MoveAbortedError(cause=error.message, fix=error.fix, evidence=error.evidence) from error
    request = RestoreRequest(SnapshotRef(job.id, taken.snapshot), replaces=job)
    try:
        restored = restore(request, on([spares.get(node, node) for node in job.nodes]), repository, progress)
    except CwError as error:
        evidence = [error.message, *error.evidence]
        try:
            restore(request, on(job.nodes), repository, progress)
        except CwError as worse:
            evidence += [f"on its old nodes: {worse.message}", *worse.evidence]
            raise NotRestartedError(job=job.id, snapshot=taken.snapshot, evidence=evidence) from worse
        cause = "it could not be restored on the spares, and was restored on its old nodes"
        raise MoveAbortedError(cause=cause, fix=error.fix, evidence=evidence) from error
    return MoveReport(
        job.id,
        trees=[tree for tree in restored.trees if tree["from"] != tree["to"]],
        findings=taken.findings,
        notes=[*taken.notes, *restored.notes],
        pause_seconds=round(time.monotonic() - begun, 3),
        snapshot=taken.snapshot,
    )
