"""Taking a job: all its trees at one instant, then one commit."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial

from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_take
from cw_snapshot.coordinator.lead.reports import TakePlan, TakeReport
from cw_snapshot.coordinator.node.operations.take_errors import (
    NotEndedError,
    TakeAbortedError,
    restore_obstacles,
)
from cw_snapshot.coordinator.operations.executor import Executor, NoProgress, ProgressSink
from cw_snapshot.coordinator.operations.phase_driver import OperationResult, PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, Phase
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.coordinator.records.operation_records import read_recoverable
from cw_snapshot.coordinator.signals import InterruptedBySignalError, ignore_signals
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, NodeManifest, new_snapshot_id
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.safe_commit import add_commit_safely, commit_safely


def take(request: TakeRequest, site: Executor, repository: Repository, progress: ProgressSink) -> TakeReport:
    """Take a job. It keeps running, unless `request.stop`.

    :raises CwError: its exit code says what became of the job.
    """
    check_name("job id", request.job)
    if request.name is not None:
        check_name("snapshot name", request.name)
    return with_retries(partial(_attempt, request, site, repository, progress))


def _attempt(
    request: TakeRequest, site: Executor, repository: Repository, progress: ProgressSink, attempt: Attempt
) -> TakeReport:
    options = {name: getattr(request, name) for name in ("stop", "name", "force", "collapse", "gpu")}
    report = TakeReport(request.job, nodes=site.nodes, retries=attempt.earlier, notes=attempt.notes)
    with site.session("take", request.job, {**site.check_take(request), "options": options}, progress):
        assert site.op is not None
        try:
            _take(request, site, repository, report, attempt)
        except InterruptedBySignalError as error:
            raise TakeAbortedError(cause=error.message, fix="take again.") from error
        except CwError as error:
            if not report.snapshot and (kept := read_recoverable(site.op.folder)):
                error.evidence.append(
                    f"{kept['snapshot']} is not durable, but stays recoverable from the caches"
                )
            raise
        finally:
            site.op.result = report.to_json()
    if site.op.unwritten:
        report.warn("record", site.op.unwritten)
    return report


def plan_take(request: TakeRequest, site: Executor) -> TakePlan:
    """What a take would find and cost. Nothing is stopped."""
    with site.session("plan", request.job, None, NoProgress()):
        conductor = _phase_driver(request, site, None, ChunkIndex(()))
        done = conductor.run_to_end(site.before_phase, lambda _: False, deadlines.GIVE_UP)
        site.raise_take_failure(done, "")
    facts = {member: done.merged(member, Phase.PLAN) for member in participant_names(site.nodes)}
    return TakePlan(request.job, site.filter_findings(request.job, facts), site.tree_report)


def _phase_driver(
    request: TakeRequest, site: Executor, repository: Repository | None, index: ChunkIndex, shelf: str = ""
) -> PhaseDriver:
    """Without a repository, the conductor runs a plan."""
    site.fit_pause_limit(request.job, site.nodes, request.pid)
    orders = [request.node_request(tree, plan_only=repository is None) for tree in range(len(site.nodes))]
    orders = [replace(order, shelf=shelf) for order in orders]
    if request.gpu and site.supports_nccl(request.job):
        orders = [replace(order, nccl=site.settings.nccl_timeout) for order in orders]
    cut = QuiesceRounds(QuiesceSearch(*deadlines.quiesce_limits(site.settings.nccl_timeout)))
    links = site.open_transport(site.nodes, orders, repository, LocalBroker(index), gpu=request.gpu)
    barrier = Barrier(links.epoch, participant_names(site.nodes), orders[0].phases)
    pause = deadlines.pause(site.settings.pause_limit, stop=request.stop)
    return PhaseDriver(barrier, links, deadlines.take_phases(pause, gpu=request.gpu), site.bytes_done, cut)


def _take(
    request: TakeRequest, site: Executor, repository: Repository, report: TakeReport, attempt: Attempt
) -> None:
    site.stage("preflight")
    # First: a store that does not answer must cost the job nothing.
    if request.name is not None:
        repository.check_name_free(request.name)
    index = repository.load_index()
    caches = site.replication(repository)
    shelf = caches.shelf if caches and not caches.why_not and not request.stop else ""
    conductor = _phase_driver(request, site, repository, index, shelf)
    report.local, attempt.conducted = site.tree_report, conductor.result

    @cache
    def draft() -> Commit:
        _fill_report(request, site, conductor.result, report)
        return _build_commit(request, site, report, caches.before if caches else ())

    def before(phase: Phase) -> None:
        if phase is Phase.UPLOAD:
            assert caches is not None and site.op is not None
            site.stage("replicate")
            if caches.replicate(draft(), index, report.node_facts):
                report.recoverable_seconds = round(time.monotonic() - site.begun, 3)
                site.op.recoverable(draft().snapshot, report.recoverable_seconds)
                caches.drop_older()
        if phase is Phase.SHADOW:
            for lost in site.check_connections(conductor.result.facts[Phase.SKELETON], force=request.force):
                report.warn("tcp-unaccepted", f"not in the snapshot: {lost}")
        site.before_phase(phase)
        if phase is Phase.STOP:
            report.paused_at = round(time.time(), 3)

    def conclude(_done: OperationResult) -> bool:
        if site.in_cluster:
            ignore_signals()  # all nodes have stored their part: too much to throw away
        site.stage("commit")
        report.snapshot = _commit(repository, index, draft(), as_drafted=caches is not None)
        ignore_signals()
        report.durable_seconds = round(time.monotonic() - site.begun, 3)
        return not restore_obstacles(report.findings)

    done = conductor.run_to_end(before, conclude, deadlines.undo_limit(gpu=request.gpu))
    report.phase_ends, report.phase_durations = done.times, done.durations
    if caches and report.snapshot:
        caches.committed()
        if caches.why_not and not request.stop:
            report.notes.append(f"the snapshot is durable, but not cached: {caches.why_not}")
    site.raise_take_failure(done, report.snapshot)
    if request.stop:
        if found := restore_obstacles(report.findings):
            raise NotEndedError(evidence=[*found, f"the snapshot {report.snapshot} is durable"])
        if not request.restart:
            site.mark_stopped(request.job)
        left = site.kill_unconfirmed(request.job, done)
        report.notes += left
        report.stopped_job = not left
        if caches:
            caches.drop_older()
    for remark in notes_of_take(repository, request.job, report.snapshot):
        report.warn("clocks", remark)


def _fill_report(request: TakeRequest, site: Executor, done: OperationResult, report: TakeReport) -> None:
    """Fill the report with what the members have reported."""
    facts = {}
    for member in participant_names(site.nodes):
        opened, stored = done.merged(member, Phase.OPEN), done.merged(member, Phase.PAGES)
        facts[member] = {**opened, **stored, "findings": opened["findings"] + stored.get("findings", [])}
        resumed = done.merged(member, Phase.GO, Phase.RELEASE, Phase.UP)
        report.node_times[member] = resumed["times"]
        if report.local is None:  # else they are among its findings
            report.notes += [f"{member}: {note}" for note in resumed.get("notes", [])]
    report.node_facts = site.filter_findings(request.job, facts)
    if not request.stop:
        report.pause_seconds = max(times["went"] for times in report.node_times.values())


def _build_commit(
    request: TakeRequest, site: Executor, report: TakeReport, before: tuple[str, ...]
) -> Commit:
    incarnation, summary = site.commit_summary(report)
    stored, now = list(report.node_facts.values()), datetime.now(UTC)
    if "container" in stored[0]:
        summary = {**summary, "owner": stored[0]["owner"], "containers": [s["container"] for s in stored]}
    trees = zip(site.nodes, stored, strict=True)
    return Commit(
        job=request.job,
        snapshot=new_snapshot_id(now),
        incarnation=incarnation,
        created=now,
        nodes=tuple(NodeManifest(node, one["manifest"], one["size"]) for node, one in trees),
        indexes=tuple(one["index"] for one in stored if one["index"]),
        name=request.name,
        before=before,
        summary=summary,
    )


def _commit(repository: Repository, index: ChunkIndex, draft: Commit, *, as_drafted: bool) -> str:
    """Returns the snapshot's id. Unless `as_drafted`, the repository chooses it, and the predecessors."""
    if as_drafted and add_commit_safely(repository, draft, index=index):
        return draft.snapshot
    fields = {name: getattr(draft, name) for name in ("job", "incarnation", "indexes", "name", "summary")}
    return commit_safely(repository, index=index, nodes=draft.nodes, **fields).snapshot
