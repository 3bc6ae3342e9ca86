"""Restore a job: either all its trees run again, or none does.

The executor chooses the nodes and addresses. All trees then go through these phases together
(docs/internals/take-and-restore.md):

- PLAN checks the node and the job's files, and we decide about those that have changed. A dry run ends here.
- FETCH gets criu's images, and is the first phase that changes files.
- SKELETON rebuilds the processes, and PAGES fills their memory.
- GO resumes them, and COMPLETE makes the restore final.

*Later files* are those that the job made after the snapshot (files/later_files.py). *Start findings* say what
would make future takes of the restored job fail.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import defer_signals
from cw_snapshot.coordinator.operations.containers import check_targets, container_fields
from cw_snapshot.coordinator.operations.executor import Executor, ProgressSink, RestorePlacement
from cw_snapshot.coordinator.operations.files.changed_files import check_changes
from cw_snapshot.coordinator.operations.files.later_files import PostSnapshotFilesReview, lost_time
from cw_snapshot.coordinator.operations.files.other_jobs import OtherJobs
from cw_snapshot.coordinator.operations.phase_driver import OperationResult, PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, Phase
from cw_snapshot.coordinator.protocol.messages import restore as restore_messages
from cw_snapshot.coordinator.protocol.messages.records import JobRecordJson
from cw_snapshot.coordinator.protocol.messages.restore import RestoredTree, StartChecks, TimeSinceSnapshot
from cw_snapshot.coordinator.protocol.messages.summary import records_of, summary_of
from cw_snapshot.coordinator.protocol.node_requests import AddressTables, NodeRestoreRequest
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.errors import JobOutOfSightError
from cw_snapshot.coordinator.records.liveness import init_holds_lock, process_alive
from cw_snapshot.coordinator.records.owners import owner_of_commit
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import OperationDetails

_MOST_LATE_NODES = 2
"""How often a restore begins again because a node was late."""


class OriginalRunsError(CwError):
    """The processes from which snapshot {snapshot} was taken still run, under pid {pid}. A restored copy
    would write to the same files.

    Fix: end these processes with `kill {pid}`, then restore again. Next time, use `take --stop`, which ends
    them after the snapshot.
    """

    code = "original-runs"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


def restore(
    request: RestoreRequest,
    executor: Executor,
    repository: Repository,
    progress: ProgressSink,
    *,
    plan_only: bool = False,
) -> RestoreReport:
    """Resume a job from a snapshot; with `plan_only`, only report what would happen.

    :raises CwError: with exit code 3 before anything was made, for example because an earlier incarnation
        runs. After any other error but RestoreInDoubtError, no tree is left.
    """
    attempt = partial(_attempt, request, executor, repository, progress, plan_only=plan_only)
    for _ in range(0 if plan_only else _MOST_LATE_NODES):
        try:
            return with_retries(attempt)
        except CwError as error:
            # The job is down, so a wait costs it less than a failure does.
            if not executor.await_late_nodes(request.snapshot.job, error):
                raise
    return with_retries(attempt)


def _attempt(
    request: RestoreRequest,
    executor: Executor,
    repository: Repository,
    progress: ProgressSink,
    attempt: Attempt,
    *,
    plan_only: bool,
) -> RestoreReport:
    if request.files is FilePolicy.REDIRECT and request.redirect_to is None:
        raise UsageError(what="--files redirect needs a folder")
    executor.store.refuse_if_running(request.snapshot.job)
    commit = request.read_commit(repository)
    require_kind(commit, EntryKind.SNAPSHOT)
    check_targets(commit, request.into)
    if not request.is_placed:
        executor.check_restore(commit)
    _refuse_if_original_runs(commit)

    # With `strict_start`, this raises for a job that could not be taken again.
    start_findings.to_record(commit.job, request.findings, strict=executor.settings.strict_start)

    options = {
        "files": request.files.value,
        "redirect_to": str(request.redirect_to) if request.redirect_to else None,
        "assume_dead": list(request.assume_dead),
    }
    details: OperationDetails | None = None  # a dry run leaves no record
    if not plan_only:
        details = {"snapshot": commit.snapshot, "options": options, "owner": owner_of_commit(commit)}
        if request.within:
            details["within"] = request.within
    report = RestoreReport(commit.job, commit.snapshot, executor.in_cluster, notes=attempt.notes)

    with executor.session("restore", commit.job, details, progress):
        time_since_snapshot = lost_time(request, commit, executor.store, in_cluster=executor.in_cluster)
        report.redone_seconds = time_since_snapshot["seconds"]
        other_jobs = OtherJobs(
            commit, time_since_snapshot["since"], executor.store, repository, request.other_jobs
        )
        later_files = PostSnapshotFilesReview(request, other_jobs)

        def check_files(done: OperationResult) -> None:
            changes = [plan["changes"] for plan in done.results(restore_messages.PLAN).values()]
            report.notes += check_changes(changes, request.files, other_jobs)
            if request.before_changes:
                request.before_changes()

        try:
            with executor.place_restore(request, commit, repository) as placed:
                node_requests = _node_requests(
                    request, commit, placed, executor, time_since_snapshot, plan_only=plan_only
                )
                done = _run_phases(executor, placed, node_requests, repository, later_files, check_files)
                attempt.conducted = done
                if plan_only:
                    later_files.read_plans(done.results(restore_messages.PLAN))
                report.later_entries = later_files.entries
                report.notes += later_files.notes
                _fill_report(placed, done, report)
                executor.raise_restore_failure(commit.job, done, placed)
                if plan_only:
                    check_files(done)
                _keep_start_findings(request, executor, report)
            if not plan_only:
                report.notes += executor.set_up_mirror(commit.job)
        finally:
            if executor.op:
                executor.op.result = report.to_json()
    if executor.op and executor.op.unwritten:  # why the operation's record could not be written
        report.notes.append(executor.op.unwritten)
    return report


def _refuse_if_original_runs(commit: Commit) -> None:
    """Raise if the tree that the snapshot was taken from still runs here. `take --pid` leaves no job record,
    so this looks for the root process itself.
    """
    summary = summary_of(commit)
    original = summary.get("original")
    pid_namespace = summary.get("original_space", 0)
    if original and process_alive(
        original["pid"], original["starttime"], original["boot"], original.get("space", pid_namespace)
    ):
        raise OriginalRunsError(snapshot=commit.snapshot, pid=original["pid"])

    # The job may run under another state directory, or in a container that shares its folder.
    job = summary.get("job")
    if not job:
        return
    status_file = Path(job["status"])
    # cw-init outlives its job, so the job runs only until its status file is written.
    if init_holds_lock(status_file) and not status_file.exists():
        raise JobOutOfSightError(job=commit.job)


def _node_requests(
    request: RestoreRequest,
    commit: Commit,
    placed: RestorePlacement,
    executor: Executor,
    time_since_snapshot: TimeSinceSnapshot,
    *,
    plan_only: bool,
) -> list[NodeRestoreRequest]:
    summary = summary_of(commit)
    stored_records = records_of(summary) or [summary.get("job")] * len(commit.nodes)
    records: list[JobRecordJson] = [record or {} for record in stored_records]
    placement = placed.placement
    redirects = placement.redirect_table if placement else {}
    if request.into:
        records = [
            {**record, **container_fields(target, record.get("labels", {}), placement)}
            for target, record in zip(request.into, records, strict=True)
        ]
    # A job on nodes keeps the job-wide findings in its own record, not in those of its trees.
    findings = [] if executor.in_cluster else [finding.to_json() for finding in request.findings]
    start: StartChecks = {"findings": findings, "strict": executor.settings.strict_start}

    node_requests = []
    for tree, node in enumerate(commit.nodes):
        addresses = None
        if placement:
            addresses = AddressTables(
                placement.trees[tree].own,
                placement.peers,
                placement.endpoints,
                redirects,
                placement.first_addresses,
            )
        node_request = NodeRestoreRequest(
            job=commit.job,
            tree=tree,
            snapshot=commit.snapshot,
            manifest=node.ref,
            incarnation=placed.incarnation,
            record={
                **records[tree],
                "start": start,
                "lost": time_since_snapshot,
                "logs": list(request.logs),
                "checkpoint_wins_after": request.checkpoint_wins_after,
                "is_occupied": request.is_occupied,
                "replaces_servers": request.replaces_servers,
                "outside": placed.outside[tree] if placed.outside else [],
            },
            files=request.files.for_open_files,
            redirect_to=request.redirect_to,
            trust=executor.settings.trust,
            plan_only=plan_only,
            addresses=addresses,
            into=request.into[tree].placeholder if request.into else None,
        )
        node_requests.append(node_request)
    return node_requests


def _run_phases(
    executor: Executor,
    placed: RestorePlacement,
    node_requests: Sequence[NodeRestoreRequest],
    repository: Repository,
    later_files: PostSnapshotFilesReview,
    check_files: Callable[[OperationResult], None],
) -> OperationResult:
    def before_phase(phase: Phase) -> None:
        executor.before_phase(phase)
        if phase in (Phase.PLAN, Phase.FETCH, Phase.GO):
            with dropping(ClusterStoreUnreachableError):  # an outage must not keep the job down
                executor.check_holds()  # raises if another job may have got one of our spares
        if phase is Phase.FETCH:
            placed.confirm()  # raises if the job turns out to run elsewhere
            check_files(driver.result)
        if phase is Phase.SKELETON:
            # `node_input` may list all other jobs, which is slow. It is done now, because from the next phase
            # on the nodes don't wait long for the coordinator.
            plans = driver.result.results(restore_messages.PLAN)
            later_files.read_plans(plans)
            if later_files.entries:
                transport.attach_inputs(dict.fromkeys(plans, later_files.node_input()))
        if phase is Phase.GO:
            defer_signals()  # once the job runs, no signal kills it again

    transport = executor.open_transport(placed.nodes, node_requests, repository, gpu=placed.gpu)
    barrier = Barrier(transport.epoch, participant_names(placed.nodes), node_requests[0].phases)
    driver = PhaseDriver(barrier, transport, deadlines.restore_phases(gpu=placed.gpu), executor.bytes_done)
    return driver.run_to_end(before_phase, conclude=lambda _: True, settling=deadlines.GIVE_UP)


def _keep_start_findings(request: RestoreRequest, executor: Executor, report: RestoreReport) -> None:
    """Put what would make later takes fail into the report, and into the record of a job on nodes."""
    findings = list(request.findings) if executor.in_cluster else []
    for participant, facts in report.node_facts.items():
        findings += start_findings.from_record(
            facts.get("start_findings", ()), participant if executor.in_cluster else ""
        )
    report.start_findings = start_findings.to_record(report.job, findings, strict=False)
    has_cluster_record = executor.in_cluster and executor.op  # a dry run has no `op`
    if findings and has_cluster_record:
        with dropping(OSError, CwError):  # no reason to fail a restore whose job runs
            job = executor.store.cluster.find(report.job)
            if job:
                executor.store.cluster.update(job, start_findings=report.start_findings)


def _restored_tree(done: OperationResult, participant: str) -> RestoredTree:
    """Return one participant's results of all phases that it has completed."""
    tree: RestoredTree = {}
    plan = done.results(restore_messages.PLAN).get(participant)
    if plan:
        # The changes have been decided on, and may be many.
        tree = cast(RestoredTree, {name: facts for name, facts in plan.items() if name != "changes"})
    pages = done.results(restore_messages.PAGES).get(participant)
    if pages:
        tree = {**tree, **pages}
    go = done.results(restore_messages.GO).get(participant)
    if go:
        tree = {**tree, **go}
    complete = done.results(restore_messages.COMPLETE).get(participant)
    if complete:
        tree = {**tree, **complete}
    return tree


def _fill_report(placed: RestorePlacement, done: OperationResult, report: RestoreReport) -> None:
    report.incarnation = placed.incarnation
    report.phase_ends = done.times
    report.phase_durations = done.durations
    report.trees = []
    if placed.placement:
        report.trees = [
            {"tree": tree.tree, "from": tree.old_node, "to": tree.node, "addresses": tree.own}
            for tree in placed.placement.trees
        ]
        report.notes += placed.placement.notes
    for participant in participant_names(placed.nodes):
        facts = _restored_tree(done, participant)
        report.node_facts[participant] = facts
        report.notes += [
            f"{participant}: {note}" if report.in_cluster else note for note in facts.get("notes", [])
        ]
