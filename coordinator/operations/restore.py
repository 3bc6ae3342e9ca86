"""Restoring a job: all its trees, or nothing anywhere."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.lead.reports import RestoreReport
from cw_snapshot.coordinator.operations.containers import check_targets, record_in
from cw_snapshot.coordinator.operations.executor import Executor, ProgressSink, RestorePlacement
from cw_snapshot.coordinator.operations.phase_driver import OperationResult, PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import RESTORE, Barrier, Phase
from cw_snapshot.coordinator.protocol.node_requests import AddressTables, NodeRestoreRequest
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.errors import JobOutOfSightError
from cw_snapshot.coordinator.records.liveness import init_holds_lock, process_alive
from cw_snapshot.coordinator.records.owners import owner_of_commit
from cw_snapshot.coordinator.signals import ignore_signals
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker


class OriginalRunsError(CwError):
    """The tree from which {snapshot} was taken still runs, as pid {pid}; both would write to the same files.

    Fix: end it first (`kill {pid}`), or take with --stop the next time.
    """

    code = "original-runs"
    exit_code = ExitCode.REFUSED


def restore(
    request: RestoreRequest,
    site: Executor,
    repository: Repository,
    progress: ProgressSink,
    *,
    plan_only: bool = False,
) -> RestoreReport:
    """Resume a job from a snapshot; with `plan_only`, only report what would happen.

    :raises CwError: with exit code 3 before anything was made, for example because an earlier incarnation
        runs. After any other error but RestoreUnsureError, no tree is left.
    """
    if request.files is FilePolicy.REDIRECT and request.redirect_to is None:
        raise UsageError(what="--files redirect needs a folder")
    site.store.refuse_if_running(request.snapshot.job)
    commit = repository.read_commit(request.snapshot)
    check_targets(commit, request.into)
    if not request.is_placed:
        site.check_restore(commit)
    _refuse_if_original_runs(commit)
    start_findings.to_record(commit.job, request.findings, strict=site.settings.strict_start)
    options = {
        "files": request.files.value,
        "redirect_to": str(request.redirect_to) if request.redirect_to else None,
        "assume_dead": list(request.assume_dead),
    }
    details = None if plan_only else {"snapshot": commit.snapshot, "options": options}
    if details:
        details["owner"] = owner_of_commit(commit)
    report = RestoreReport(commit.job, commit.snapshot, site.in_cluster)
    with site.session("restore", commit.job, details, progress):
        try:
            with site.place_restore(request, commit, repository) as landing:
                orders = _node_requests(request, commit, landing, site, plan_only=plan_only)
                done = _run_phases(site, landing, orders, repository)
                _fill_report(landing, done, report)
                site.raise_restore_failure(commit.job, done, landing)
                _keep_start_findings(request, site, report)
        finally:
            if site.op:
                site.op.result = report.to_json()
    if site.op and site.op.unwritten:
        report.notes.append(site.op.unwritten)
    return report


def _refuse_if_original_runs(commit: Commit) -> None:
    """`take --pid` leaves no job record, so search for the root process itself."""
    original = commit.summary.get("original")
    if original and process_alive(**{"space": commit.summary.get("original_space", 0), **original}):
        raise OriginalRunsError(snapshot=commit.snapshot, pid=original["pid"])
    job = commit.summary.get("job")  # of another state directory, or of a container that shares its folder
    if (
        job and init_holds_lock(status := Path(job["status"])) and not status.exists()
    ):  # cw-init outlives its job
        raise JobOutOfSightError(job=commit.job)


def _node_requests(
    request: RestoreRequest, commit: Commit, landing: RestorePlacement, site: Executor, *, plan_only: bool
) -> list[NodeRestoreRequest]:
    records = commit.summary.get("records") or [commit.summary.get("job")] * len(commit.nodes)
    new = landing.placement
    if request.into:
        records = [record_in(t, record or {}, new) for t, record in zip(request.into, records, strict=True)]
    # In the record, which older agents accept with any fields. A job on nodes has a record of its own.
    found = [] if site.in_cluster else [finding.to_json() for finding in request.findings]
    of_start = {"start": {"findings": found, "strict": site.settings.strict_start}}
    return [
        NodeRestoreRequest(
            commit.job,
            tree,
            commit.snapshot,
            node.ref,
            landing.incarnation,
            (records[tree] or {}) | of_start | {"outside": landing.outside[tree] if landing.outside else []},
            request.files,
            request.redirect_to,
            site.settings.trust,
            plan_only,
            AddressTables(new.trees[tree].own, new.peers, new.endpoints, new.redirect_table) if new else None,
            request.into[tree].placeholder if request.into else None,
        )
        for tree, node in enumerate(commit.nodes)
    ]


def _run_phases(
    site: Executor, landing: RestorePlacement, orders: Sequence[NodeRestoreRequest], repository: Repository
) -> OperationResult:
    def before(phase: Phase) -> None:
        site.before_phase(phase)
        if phase is Phase.FETCH:
            landing.confirm()
        if phase is Phase.GO:
            ignore_signals()  # once the job runs, no signal kills it again

    links = site.open_transport(
        landing.nodes, orders, repository, LocalBroker(ChunkIndex(())), gpu=landing.gpu
    )
    barrier = Barrier(links.epoch, participant_names(landing.nodes), orders[0].phases)
    conductor = PhaseDriver(barrier, links, deadlines.restore_phases(gpu=landing.gpu), site.bytes_done)
    return conductor.run_to_end(before, lambda _: True, deadlines.GIVE_UP)


def _keep_start_findings(request: RestoreRequest, site: Executor, report: RestoreReport) -> None:
    found = list(request.findings) if site.in_cluster else []
    for member, facts in report.node_facts.items():
        found += start_findings.from_record(
            facts.get("start_findings", ()), member if site.in_cluster else ""
        )
    report.start_findings = start_findings.to_record(report.job, found, strict=False)
    if found and site.in_cluster and site.op:
        with suppress(OSError, CwError):  # no reason to fail a restore whose job runs
            if job := site.store.cluster.find(report.job):
                site.store.cluster.update(job, start_findings=report.start_findings)


def _fill_report(landing: RestorePlacement, done: OperationResult, report: RestoreReport) -> None:
    report.incarnation = landing.incarnation
    report.phase_ends, report.phase_durations = done.times, done.durations
    report.trees = [
        {"tree": t.tree, "from": t.old_node, "to": t.node, "addresses": t.own}
        for t in (landing.placement.trees if landing.placement else ())
    ]
    for member in participant_names(landing.nodes):
        report.node_facts[member] = facts = done.merged(member, *RESTORE)
        report.notes += [
            f"{member}: {note}" if report.in_cluster else note for note in facts.get("notes", [])
        ]
