"""Take a job: pause all its trees at one instant, store them, and then write one commit.

`_take` is the main path. The nodes do the work, phase by phase (docs/internals/take-and-restore.md). The
coordinator checks their results between the phases, and commits at the end.

- OPEN checks the job and starts criu.
- STOP, SKELETON and SHADOW are the pause, and GO ends it.
- PAGES stores the memory, in the repository or in the agents' caches.
- UPLOAD, only with caches, copies it from there to the repository.

With GPUs the pause is wider. CUT and DOWN quiesce NCCL, and LOCK and HOLD copy GPU memory to the host, all
before OPEN. RELEASE and UP undo that after GO.

In a cluster, the trees form *groups*, each of which settles by itself who uploads a chunk that several have.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE, choose_groups
from cw_snapshot.coordinator.dataplane.outlines import encode_outlines
from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_take
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, defer_signals
from cw_snapshot.coordinator.node.phases.take_errors import (
    CommitTooLargeError,
    NotEndedError,
    TakeAbortedError,
    restore_obstacles,
)
from cw_snapshot.coordinator.operations import terminals
from cw_snapshot.coordinator.operations.containers import note_snapshot_of_run
from cw_snapshot.coordinator.operations.executor import Executor, NoProgress, ProgressSink
from cw_snapshot.coordinator.operations.phase_driver import OperationResult, PhaseDriver
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.operations.reports import TakePlan, TakeReport
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, Phase
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.records import JobRecordJson
from cw_snapshot.coordinator.protocol.messages.summary import CommitSummary, summary_of, summary_of_records
from cw_snapshot.coordinator.protocol.messages.take import PauseEndResult, PreviousTree, TakenTree
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.coordinator.records.operation_records import read_recoverable
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.documents import canonical
from cw_snapshot.storage.format.commit import (
    MAX_COMMIT_SIZE,
    Commit,
    groups_of,
    new_snapshot_id,
    node_manifests,
)
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, ReliedOn, add_commit_safely, commit_safely

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import OperationDetails

_COMMIT_BYTES_PER_TREE = 2 << 10
"""What a tree adds to a commit besides its record, at most: its objects' digests, the times of its pause, and
the addresses of a node with a dozen interfaces.
"""


def take(
    request: TakeRequest, executor: Executor, repository: Repository, progress: ProgressSink
) -> TakeReport:
    """Take a job. It keeps running, unless `request.stop`.

    :raises CwError: its exit code says what became of the job.
    """
    check_name("job id", request.job)
    if request.name is not None:
        check_name("snapshot name", request.name)
    return with_retries(partial(_attempt, request, executor, repository, progress))


def _attempt(
    request: TakeRequest, executor: Executor, repository: Repository, progress: ProgressSink, attempt: Attempt
) -> TakeReport:
    options = {name: getattr(request, name) for name in ("stop", "name", "force", "collapse", "gpu")}
    report = TakeReport(request.job, nodes=executor.nodes, retries=attempt.earlier, notes=attempt.notes)
    details: OperationDetails = {**executor.check_take(request), "options": options}
    with executor.session("take", request.job, details, progress):
        assert executor.op is not None
        try:
            _take(request, executor, repository, report, attempt)
        except InterruptedBySignalError as error:
            raise TakeAbortedError(cause=error.message, fix="take again.") from error
        except CwError as error:
            recoverable = None if report.snapshot else read_recoverable(executor.op.folder)
            if recoverable:
                error.evidence.append(
                    f"{recoverable['snapshot']} is not durable, but stays recoverable from the caches"
                )
            raise
        finally:
            executor.op.result = report.to_json()
    if executor.op.unwritten:
        report.warn("record", executor.op.unwritten)
    return report


def plan_take(request: TakeRequest, executor: Executor) -> TakePlan:
    """Return the preflight findings and the predicted pause and size of a take of the job (`take --plan`),
    without stopping it.
    """
    with executor.session("plan", request.job, None, NoProgress()):
        driver = _send_requests(request, executor, repository=None, index=ChunkIndex(()))
        done = driver.run_to_end(executor.before_phase, conclude=lambda _: False, settling=deadlines.GIVE_UP)
        executor.raise_take_failure(done, snapshot="")
        repository_refusals = executor.repository_findings()
    plans = {name: done.results(take_messages.PLAN)[name] for name in participant_names(executor.nodes)}
    all_findings = {name: plan["findings"] for name, plan in plans.items()}
    ends = {name: plan.get("outside_ends", []) for name, plan in plans.items()}
    findings = executor.filter_findings(request.job, all_findings, ends)
    for name, node in zip(plans, executor.nodes, strict=True):
        if node in repository_refusals:
            findings[name].append(repository_refusals[node].to_json())
    plans = {name: {**plan, "findings": findings[name]} for name, plan in plans.items()}
    for plan in plans.values():
        plan.pop("outside_ends", None)  # not for the user
    return TakePlan(request.job, plans, executor.tree_report)


def _send_requests(
    request: TakeRequest,
    executor: Executor,
    repository: Repository | None,
    index: ChunkIndex,
    cache_entry: str = "",
    groups: Sequence[Sequence[int]] = (),
    previous: Sequence[PreviousTree] = (),
) -> PhaseDriver:
    """Send the take's requests to the nodes, and return the driver of its phases. Without a repository it is
    a dry run.

    :param index: the stored chunks, if the coordinator decides who uploads; else empty.
    :param cache_entry: the name under which the nodes cache the take (their `shelf`); empty for no cache.
    :param previous: each tree's part of the previous snapshot, whose chunks need no upload.
    """
    executor.fit_pause_limit(request.job, executor.nodes, request.pid)
    node_requests = [
        request.node_request(tree, plan_only=repository is None) for tree in range(len(executor.nodes))
    ]
    has_peers = len(node_requests) > 1
    node_requests = [
        replace(node_request, shelf=cache_entry, digests_connections=has_peers)
        for node_request in node_requests
    ]
    for tree, previous_tree in enumerate(previous):
        node_requests[tree] = replace(node_requests[tree], previous=previous_tree)
    for group in map(executor.group_request, groups):
        for tree in group.trees:
            node_requests[tree] = replace(node_requests[tree], group=group)
    if request.gpu and executor.supports_nccl(request.job):
        node_requests = [
            replace(node_request, nccl=executor.settings.nccl_timeout) for node_request in node_requests
        ]

    step_wait = deadlines.step_wait(executor.settings.step_wait, stop=request.stop)
    search = QuiesceSearch(*deadlines.quiesce_limits(executor.settings.nccl_timeout))
    rounds = QuiesceRounds(search, step_wait)
    transport = executor.open_transport(
        executor.nodes, node_requests, repository, LocalBroker(index), gpu=request.gpu
    )
    barrier = Barrier(transport.epoch, participant_names(executor.nodes), node_requests[0].phases)
    pause = deadlines.pause(executor.settings.pause_limit, stop=request.stop)
    limits = deadlines.take_phases(pause, gpu=request.gpu)
    if Phase.CUT in limits:
        limits[Phase.CUT] += step_wait
    return PhaseDriver(barrier, transport, limits, executor.bytes_done, rounds)


def _take(
    request: TakeRequest, executor: Executor, repository: Repository, report: TakeReport, attempt: Attempt
) -> None:
    """Run one attempt, and fill `report`. The driver calls `before_phase` and, at the end, `conclude`."""
    executor.stage("preflight")
    # The repository is read first: if it does not answer, that must cost the job nothing.
    if request.name is not None:
        repository.check_name_free(request.name)
    last_commit = _previous_snapshot(request, executor, repository)
    # This notes the time, so it must be created before any node begins. `conclude` uses it.
    checks = NodeChecks()
    groups = _groups(request.job, executor, last_commit)
    # The nodes look up which chunks are stored already. If an agent is too old for that, there are no groups,
    # and the coordinator needs the repository's index.
    nodes_find_chunks = bool(groups) or not executor.in_cluster
    index = ChunkIndex(()) if nodes_find_chunks else repository.load_index()
    previous = _previous_trees(last_commit, len(executor.nodes), groups) if nodes_find_chunks else []
    caches = executor.replication(repository, last_commit, report.notes)
    cache_entry = ""  # empty: the nodes write straight to the repository
    if caches:
        # `why_not` is the reason why this snapshot can't be cached, or empty.
        bypasses_caches = caches.why_not or request.stop
        cache_entry = "" if bypasses_caches else caches.entry
    driver = _send_requests(request, executor, repository, index, cache_entry, groups, previous)
    report.local = executor.tree_report
    attempt.conducted = driver.result

    @cache
    def pending_commit() -> Commit:
        """Build the commit, only once: the caches and the repository must get the same snapshot id."""
        _fill_report(request, executor, driver.result, report)
        return _build_commit(request, executor, report, caches.before if caches else (), groups)

    @cache
    def check_commit_size() -> None:
        """Raise before the pause if the commit would be too large. `@cache` makes this run only once."""
        open_results = driver.result.results(take_messages.OPEN).values()
        prepared_results = driver.result.results(take_messages.PREPARED).values()
        records = [tree["record"] for tree in open_results]
        early_records = [tree.get("record") for tree in prepared_results]  # with GPUs, OPEN is in the pause
        refuse_large_commit(records or early_records, executor.record_size(request.job))

    def before_phase(phase: Phase) -> None:
        if phase in (Phase.CUT, Phase.LOCK, Phase.STOP):  # the first of them begins the pause
            check_commit_size()
        if phase is Phase.UPLOAD:
            assert caches is not None and executor.op is not None
            executor.stage("replicate")
            stored_trees = driver.result.results(take_messages.PAGES)
            is_recoverable = caches.replicate(pending_commit(), index, stored_trees)
            if is_recoverable:
                report.recoverable_seconds = round(runtime.monotonic() - executor.begun, 3)
                executor.op.recoverable(pending_commit().snapshot, report.recoverable_seconds)
                caches.drop_older()
        if phase is Phase.SHADOW:
            dumps = driver.result.results(take_messages.SKELETON)
            terminals.repeat_if_unread(dumps.values(), attempt, gpu=request.gpu, ends_job=request.stop)
            for connection in executor.check_connections(dumps, force=request.force):
                report.warn("tcp-unaccepted", f"not in the snapshot: {connection}")
        if phase is Phase.PAGES:
            names = participant_names(executor.nodes)
            executor.match_connections({name: _pause_end(driver.result, name) for name in names})
        executor.before_phase(phase)
        if phase is Phase.STOP:
            report.paused_at = round(runtime.time(), 3)

    def conclude(_done: OperationResult) -> bool:
        """Commit the snapshot. Return whether it can be restored, so that `--stop` may kill the trees."""
        if executor.in_cluster:
            defer_signals()  # all nodes have stored their part: too much to throw away
        executor.stage("commit")
        last_results = driver.result.results(take_messages.UPLOAD) or driver.result.results(
            take_messages.PAGES
        )
        # The snapshot reuses stored chunks, which may have been marked for deletion meanwhile. So the commit
        # needs to know when the nodes last read those marks, and whether they found all their packs.
        checks.note_unmarked(tree.get("unmarked_after", 0.0) for tree in last_results.values())
        checks.packs_exist = all(tree.get("packs_exist") for tree in last_results.values())
        relied_on = checks if nodes_find_chunks else index
        report.snapshot = _commit(repository, relied_on, pending_commit(), keep_id=caches is not None)
        defer_signals()
        report.durable_seconds = round(runtime.monotonic() - executor.begun, 3)
        # Record the stop before any tree is killed: its node may vanish at once, and this command with it.
        executor.mark_stopping(request.job, stopping=_stops_job(request, report))
        return not restore_obstacles(report.findings)

    done = driver.run_to_end(before_phase, conclude, deadlines.undo_limit(gpu=request.gpu))
    report.phase_ends = done.times
    report.phase_durations = done.durations
    if report.snapshot:
        note_snapshot_of_run(executor.settings, request.job, pending_commit())
    if caches and report.snapshot:
        caches.committed()
        if caches.why_not and not request.stop:
            report.notes.append(f"the snapshot is durable, but not cached: {caches.why_not}")
    executor.raise_take_failure(done, report.snapshot)

    if request.stop:
        _finish_stop(request, executor, done, report)
        if caches:
            caches.drop_older()
    else:
        # With `--mirror`, nodes keep copies of each other's training state. The command that started or moved
        # the job may have died before it set that up.
        report.notes += executor.set_up_mirror(request.job)
    for remark in notes_of_take(repository, request.job, report.snapshot):
        report.warn("clocks", remark)


def _finish_stop(request: TakeRequest, executor: Executor, done: OperationResult, report: TakeReport) -> None:
    """After a take with `--stop`, record the job's end, and kill the trees that have not confirmed theirs."""
    obstacles = restore_obstacles(report.findings)
    if obstacles:
        raise NotEndedError(evidence=[*obstacles, f"the snapshot {report.snapshot} is durable"])
    if not request.restart:
        report.notes += executor.mark_stopped(request.job)
    survivor_notes = executor.kill_unconfirmed(request.job, done)
    report.notes += survivor_notes
    report.stopped_job = not survivor_notes


def _stops_job(request: TakeRequest, report: TakeReport) -> bool:
    """Return whether the take, once it is durable, ends the job so that no recovery may bring it back."""
    return request.stop and not request.restart and not restore_obstacles(report.findings)


def _previous_snapshot(request: TakeRequest, executor: Executor, repository: Repository) -> Commit | None:
    """Return the snapshot with which the job has most in common: its latest, or the one that it has since
    been restored from.

    :raises WrongKindError: the job's id is the name of checkpoints or weights.
    """
    last_commit = previous_commit(repository, request.job)
    if last_commit:
        require_kind(last_commit, EntryKind.SNAPSHOT)
    incarnation, restored_from = executor.origin(request)
    if not last_commit or not restored_from:
        return last_commit
    # If this incarnation has not been taken yet, its memory is closest to the snapshot that it came from.
    if last_commit.incarnation != incarnation and restored_from != last_commit.snapshot:
        return previous_commit(repository, request.job, restored_from)
    return last_commit


def _previous_trees(
    last_commit: Commit | None, trees: int, groups: Sequence[Sequence[int]]
) -> list[PreviousTree]:
    numbers = {tree: number for number, group in enumerate(groups) for tree in group}
    return [_previous_tree(last_commit, tree, numbers.get(tree)) for tree in range(trees)]


def _previous_tree(last_commit: Commit | None, tree: int, group_number: int | None) -> PreviousTree:
    ref = tree_of(last_commit, tree)
    if ref is None:
        return {}
    return {
        "manifest": ref.digest,
        "size": ref.size,
        "locations": ref.locations,
        "peers": list(ref.peers),
        "folders": None if ref.folders is None else sorted(ref.folders),
        "group_number": group_number,
    }


def refuse_large_commit(records: Sequence[JobRecordJson | None], job_size: int = 0) -> None:
    """Raise `CommitTooLargeError` if a commit has no room for the trees that have these records.

    :param job_size: the bytes of the whole job's record, which has its former addresses.
    """
    size = job_size + len(canonical(summary_of_records(records))) + _COMMIT_BYTES_PER_TREE * len(records)
    if size > MAX_COMMIT_SIZE:
        size_mib = math.ceil(size / (1 << 20))
        error = CommitTooLargeError(size=size_mib, trees=len(records), limit=MAX_COMMIT_SIZE >> 20)
        if job_size > size / 2:
            error.evidence.append(f"the job's record has {job_size >> 20} MiB, and grows with each restore")
            error.fix = "start the job anew from a checkpoint of its own. That forgets its former addresses."
        raise error


def _groups(job: str, executor: Executor, last_commit: Commit | None) -> list[list[int]]:
    """Return the groups of trees that settle among themselves who uploads a chunk that several have.

    There are no groups if the coordinator settles that for all.
    """
    if not executor.claims_in_groups(job):
        return []
    if last_commit is None:
        return choose_groups(len(executor.nodes))
    return choose_groups(
        len(executor.nodes), summary_of(last_commit).get("samples", []), groups_of(last_commit.nodes)
    )


def _pause_end(done: OperationResult, participant: str) -> PauseEndResult:
    """Return what a participant has reported in the phases in which its tree resumed."""
    resumed: PauseEndResult = {}
    for key in (take_messages.GO, take_messages.RELEASE, take_messages.UP):
        resumed |= done.results(key).get(participant, {})
    return resumed


def _fill_report(request: TakeRequest, executor: Executor, done: OperationResult, report: TakeReport) -> None:
    """Fill the report with what the participants have reported."""
    names = participant_names(executor.nodes)
    opened = done.results(take_messages.OPEN)
    stored = done.results(take_messages.PAGES)
    all_findings = {name: opened[name]["findings"] + stored[name].get("findings", []) for name in names}
    ends = {
        name: opened[name].get("outside_ends", []) + stored[name].get("outside_ends", []) for name in names
    }
    findings = executor.filter_findings(request.job, all_findings, ends)
    for name in names:
        report.node_facts[name] = {**opened[name], **stored[name], "findings": findings[name]}
        report.node_facts[name].pop("share", None)  # only for the caches
        report.node_facts[name].pop("unmarked_after", None)  # only for the commit's check
        report.node_facts[name].pop("outside_ends", None)
        resumed = _pause_end(done, name)
        report.node_times[name] = resumed["times"]
        if report.local is None:  # a local report has these notes among its findings
            report.notes += [f"{name}: {note}" for note in resumed.get("notes", [])]
    if not request.stop:
        # `went` is when the tree resumed, in seconds since it was stopped.
        report.pause_seconds = max(times["went"] for times in report.node_times.values())


def _build_commit(
    request: TakeRequest,
    executor: Executor,
    report: TakeReport,
    before: tuple[str, ...],
    groups: Sequence[Sequence[int]],
) -> Commit:
    """Return the commit for the trees in `report`. Their samples and outlines are removed from the report.

    :param before: the ids of the snapshots that this one follows.
    """
    incarnation, summary = executor.commit_summary(report)
    trees = list(report.node_facts.values())
    now = runtime.now()
    if "container" in trees[0]:
        summary = {**summary, "owner": trees[0]["owner"], "containers": [tree["container"] for tree in trees]}
    # From these samples of each tree's chunks, the next take chooses its groups.
    samples = [tree.pop("sample", "") for tree in trees]
    if len(samples) > GROUP_SIZE and any(samples):
        summary["samples"] = samples
    if executor.in_cluster and _stops_job(request, report):
        summary["stops_job"] = True
    _move_outlines(trees, summary)
    refs = list(map(_manifest_of, trees))
    return Commit(
        job=request.job,
        snapshot=new_snapshot_id(now),
        incarnation=incarnation,
        created=now,
        nodes=node_manifests(executor.nodes, refs, groups),
        indexes=tuple(tree["index"] for tree in trees if tree["index"]),
        name=request.name,
        before=before,
        summary=summary,
    )


def _move_outlines(stored: Sequence[TakenTree], summary: CommitSummary) -> None:
    """Move the trees' outlines from the report to the commit, if that has room.

    An outline is the part of a tree's metadata that a restore's coordinator needs, such as its sockets.
    Without outlines, the restore reads each tree's metadata.
    """
    outlines = [tree.pop("outline") for tree in stored if "outline" in tree]
    if len(outlines) == len(stored):
        encoded = encode_outlines(outlines)
        if len(encoded) + len(canonical(summary)) + _COMMIT_BYTES_PER_TREE * len(stored) <= MAX_COMMIT_SIZE:
            summary["outlines"] = encoded


def _manifest_of(stored: Mapping[str, Any]) -> ManifestRef:
    """Return the tree that a node has reported as `StoredPages`."""
    # After `repo upgrade`, nodes report their packs' folders under another key, which older coordinators must
    # not see.
    folders = stored.get("upgraded_folders", stored.get("folders"))
    return ManifestRef(
        stored["manifest"],
        stored["size"],
        stored["index"],
        stored.get("locations"),
        stored.get("metadata"),
        folders=None if folders is None else frozenset(folders),
    )


def _commit(repository: Repository, relied_on: ReliedOn, pending: Commit, *, keep_id: bool) -> str:
    """Write the snapshot's commit, and return the snapshot's id. With `keep_id`, first try to write `pending`
    unchanged, because the agents' caches already hold the snapshot under its id. Otherwise, or if that is not
    possible, the repository chooses the id and which snapshots it follows.
    """
    if keep_id:
        was_added = add_commit_safely(repository, pending, relied_on=relied_on)
        if was_added:
            return pending.snapshot
    fields = {name: getattr(pending, name) for name in ("job", "incarnation", "indexes", "name", "summary")}
    return commit_safely(repository, relied_on=relied_on, nodes=pending.nodes, **fields).snapshot
