"""Take a job: pause all its trees at one instant, store them, and then write one commit.

`_take` is the main path. The nodes do the work, phase by phase (docs/internals/take-and-restore.md). The
coordinator checks their results between the phases, and commits at the end (`_TakeSteps`).

- OPEN checks the job and starts criu.
- STOP, SKELETON and SHADOW are the pause, and GO ends it.
- PAGES stores the memory, in the repository or in the agents' caches.
- UPLOAD, only with caches, copies it from there to the repository. A save at a notice may leave that, and the
  commit, to the agents.

With GPUs the pause is wider. CUT and DOWN quiesce NCCL, and LOCK and HOLD copy GPU memory to the host, all
before OPEN. RELEASE and UP undo that after GO.

In a cluster, the trees form *groups*, each of which settles by itself who uploads a chunk that several have.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_take
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, defer_signals
from cw_snapshot.coordinator.node.gpu_harm.gate import GpuTakeAdmission
from cw_snapshot.coordinator.node.phases.take_errors import NotEndedError, TakeAbortedError, restore_obstacles
from cw_snapshot.coordinator.operations import terminals
from cw_snapshot.coordinator.operations.commits.building import (
    build_commit,
    refuse_large_commit,
    stops_job,
    write_commit,
)
from cw_snapshot.coordinator.operations.commits.previous import (
    deduplication_groups,
    previous_snapshot,
    previous_trees,
)
from cw_snapshot.coordinator.operations.containers import note_snapshot_of_run, old_tree
from cw_snapshot.coordinator.operations.executor import Executor, NoProgress, ProgressSink
from cw_snapshot.coordinator.operations.files import forecast
from cw_snapshot.coordinator.operations.phase_driver import OperationResult, PhaseDriver
from cw_snapshot.coordinator.operations.placement import collisions_in_place, participant_names
from cw_snapshot.coordinator.operations.reports import TakePlan, TakeReport
from cw_snapshot.coordinator.operations.requests import SaveTarget, TakeRequest
from cw_snapshot.coordinator.operations.retry import Attempt, with_retries
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Barrier, Phase
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.take import (
    PauseEndResult,
    PreviousTree,
    TakenTree,
)
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.coordinator.records.jobs.run_place import publish_place
from cw_snapshot.coordinator.records.operation_records import read_recoverable
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.write.safe_commit import NodeChecks

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.replication import Replication
    from cw_snapshot.coordinator.cluster.caches.saves import CachedSave
    from cw_snapshot.coordinator.records.operation_types import OperationDetails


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
    with executor.session("take", request.job, details, progress), ExitStack() as held:
        assert executor.op is not None
        gate = GpuTakeAdmission(executor.settings, request.job, held, is_save=request.stop)
        try:
            _take(request, executor, repository, report, attempt, gate)
            gate.note_snapshot()
            report.gpu_kinds = gate.kinds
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


def plan_take(request: TakeRequest, executor: Executor, *, tries_repository: bool = True) -> TakePlan:
    """Return the preflight findings and the predicted pause and size of a take of the job (`take --plan`),
    without stopping it.

    :param tries_repository: each node also tries to write to it.
    """
    with executor.session("plan", request.job, None, NoProgress()):
        driver = _send_requests(request, executor, repository=None)
        done = driver.run_to_end(executor.before_phase, conclude=lambda _: False, settling=deadlines.GIVE_UP)
        executor.raise_take_failure(done, snapshot="")
        repository_refusals = executor.repository_findings() if tries_repository else {}
    results = done.results(take_messages.PLAN)
    plans = {name: results[name] for name in participant_names(executor.nodes)}
    if any("planned_copy" in plan for plan in plans.values()):
        from cw_snapshot.coordinator.operations.on_nodes.planned_copies import add_up_copies

        plans = add_up_copies(plans)
    all_findings = {name: plan["findings"] for name, plan in plans.items()}
    findings = executor.filter_findings(request.job, all_findings)
    for name, node in zip(plans, executor.nodes, strict=True):
        if node in repository_refusals:
            findings[name].append(repository_refusals[node].to_json())
    plans = {name: {**plan, "findings": findings[name]} for name, plan in plans.items()}
    return TakePlan(request.job, plans, executor.tree_report)


def _send_requests(
    request: TakeRequest,
    executor: Executor,
    repository: Repository | None,
    cache_entry: str = "",
    groups: Sequence[Sequence[int]] = (),
    previous: Sequence[PreviousTree | None] = (),
) -> PhaseDriver:
    """Send the take's requests to the nodes, and return the driver of its phases. Without a repository it is
    a dry run.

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
    if request.gpu:
        node_requests = [
            replace(node_request, nccl=executor.settings.nccl_timeout) for node_request in node_requests
        ]

    step_wait = deadlines.step_wait(executor.settings.step_wait, stop=request.stop)
    search = QuiesceSearch(*deadlines.quiesce_limits(executor.settings.nccl_timeout))
    rounds = QuiesceRounds(search, step_wait)
    transport = executor.open_transport(executor.nodes, node_requests, repository, gpu=request.gpu)
    barrier = Barrier(transport.epoch, participant_names(executor.nodes), node_requests[0].phases)
    pause = deadlines.pause(executor.settings.pause_limit, stop=request.stop)
    limits = deadlines.take_phases(pause, gpu=request.gpu)
    if Phase.CUT in limits:
        limits[Phase.CUT] += step_wait
    return PhaseDriver(barrier, transport, limits, executor.bytes_done, rounds)


def _take(
    request: TakeRequest,
    executor: Executor,
    repository: Repository,
    report: TakeReport,
    attempt: Attempt,
    gate: GpuTakeAdmission,
) -> None:
    """Run one attempt, and fill `report`."""
    executor.stage("preflight")
    # The repository is read first: if it does not answer, that must cost the job nothing.
    if request.name is not None:
        repository.check_name_free(request.name)
    last_commit = previous_snapshot(request, executor, repository)
    # This notes the time, so it must be created before any node begins.
    checks = NodeChecks()
    groups = deduplication_groups(executor, last_commit)
    previous = previous_trees(last_commit, len(executor.nodes), groups)

    caches = executor.replication(repository, last_commit, report.notes)
    cached_save = _choose_cached_save(request, caches)
    # `why_not` is the reason why this snapshot can't be cached on two nodes, or empty.
    is_replicated = caches and not (caches.why_not or request.stop)
    # Without an entry, the nodes write straight to the repository.
    cache_entry = caches.entry if caches and (cached_save or is_replicated) else ""
    driver = _send_requests(request, executor, repository, cache_entry, groups, previous)
    report.local = executor.tree_report
    attempt.conducted = driver.result

    steps = _TakeSteps(
        request,
        executor,
        repository,
        report,
        attempt,
        driver.result,
        caches,
        cached_save,
        gate,
        groups,
        checks,
    )
    done = driver.run_to_end(steps.before_phase, steps.conclude, deadlines.undo_limit(gpu=request.gpu))
    report.phase_ends = done.times
    report.phase_durations = done.durations
    if report.snapshot:
        note_snapshot_of_run(executor.settings, request.job, steps.build_commit_once())
    if caches and report.snapshot and not report.awaits_upload:
        _note_commit_in_caches(caches, request, report)
    executor.raise_take_failure(done, report.snapshot)

    if not request.stop:
        # With `--mirror`, nodes keep copies of each other's training state. The command that started or moved
        # the job may have died before it set that up.
        report.notes += executor.set_up_mirror(request.job)
        _add_file_forecast(executor, repository, done, steps.build_commit_once(), report)
    else:
        _finish_stop(request, executor, done, report)
        if cached_save and report.awaits_upload:
            cached_save.tidy()
            return
        if report.stopped_job and not executor.in_cluster:
            publish_place(repository, executor.store, request.job)
        if caches:
            caches.drop_older()
    for remark in notes_of_take(repository, request.job, report.snapshot):
        report.warn("clocks", remark)


def _add_file_forecast(
    executor: Executor, repository: Repository, done: OperationResult, commit: Commit, report: TakeReport
) -> None:
    stored = done.results(take_messages.PAGES)
    trees = [stored[name]["forecast"] for name in report.node_facts if "forecast" in stored[name]]
    if trees:
        other_jobs = partial(forecast.look_up_others, commit, executor.store, repository)
        report.file_forecast = forecast.job_forecast(trees, other_jobs, forecast.slurm_logs(commit))
        for warning in forecast.warnings_of(report.file_forecast):
            report.add_finding(warning)


def _note_commit_in_caches(caches: Replication, request: TakeRequest, report: TakeReport) -> None:
    caches.committed()
    if caches.why_not and not request.stop:
        report.notes.append(f"the snapshot is durable, but not cached: {caches.why_not}")


def _choose_cached_save(request: TakeRequest, caches: Replication | None) -> CachedSave | None:
    if caches is None or request.save_target is SaveTarget.REPOSITORY:
        return None
    from cw_snapshot.coordinator.cluster.caches.saves import CachedSave  # gRPC is slow to import

    return CachedSave.choose(caches, nodes_stay=request.save_target is SaveTarget.OWN_CACHES)


@dataclass(slots=True)
class _TakeSteps:
    """The coordinator's work between the phases of one attempt, and after the last."""

    request: TakeRequest
    executor: Executor
    repository: Repository
    report: TakeReport
    attempt: Attempt
    done: OperationResult
    """The participants' results so far."""
    caches: Replication | None
    cached_save: CachedSave | None
    gate: GpuTakeAdmission
    groups: Sequence[Sequence[int]]
    checks: NodeChecks
    _commit: Commit | None = None
    _is_size_checked: bool = False

    def before_phase(self, phase: Phase) -> None:
        if phase in (Phase.CUT, Phase.LOCK, Phase.STOP) and not self._is_size_checked:
            self._check_commit_size()  # the first of these phases begins the pause
            self._is_size_checked = True
            prepared = self.done.results(take_messages.PREPARED).values()
            self.gate.admit(
                [tree["gpu_use"] for tree in prepared if "gpu_use" in tree], force=self.request.force
            )
        elif phase is Phase.DOWN:
            self.gate.is_followed = True
        elif phase is Phase.SHADOW:
            self._check_dumps()
        elif phase is Phase.PAGES:
            names = participant_names(self.executor.nodes)
            self.executor.match_connections({name: _pause_end(self.done, name) for name in names})
        elif phase is Phase.UPLOAD and self.cached_save:
            self._leave_in_caches(self.cached_save)
        elif phase is Phase.UPLOAD:
            self._replicate()
        self.executor.before_phase(phase)
        if phase is Phase.STOP:
            self.report.paused_at = round(runtime.time(), 3)

    def _check_commit_size(self) -> None:
        records = [tree["record"] for tree in self.done.results(take_messages.OPEN).values()]
        if not records:  # with GPUs, OPEN is in the pause
            records = [tree["record"] for tree in self.done.results(take_messages.PREPARED).values()]
        refuse_large_commit(records, self.executor.record_size(self.request.job))

    def _check_dumps(self) -> None:
        request = self.request
        dumps = self.done.results(take_messages.SKELETON)
        terminals.repeat_if_unread(dumps.values(), self.attempt, gpu=request.gpu, ends_job=request.stop)
        for connection in self.executor.check_connections(dumps, force=request.force):
            self.report.warn("tcp-unaccepted", f"not in the snapshot: {connection}")

    def _replicate(self) -> None:
        """Copy each tree's cached data to a second node, which makes the snapshot recoverable."""
        executor = self.executor
        assert self.caches is not None and executor.op is not None
        executor.stage("replicate")
        commit = self.build_commit_once()
        is_recoverable = self.caches.replicate(commit, self.done.results(take_messages.PAGES))
        if is_recoverable:
            self.report.recoverable_seconds = round(runtime.monotonic() - executor.begun, 3)
            executor.op.recoverable(commit.snapshot, self.report.recoverable_seconds)
            self.report.caches_keep_saves = self.caches.keeps_saves
            self.caches.drop_older()

    def _leave_in_caches(self, cached_save: CachedSave) -> None:
        """Pin a save in the caches, and skip its upload if that works."""
        executor = self.executor
        if cached_save.pin(self.build_commit_once(), self.done.results(take_messages.PAGES)):
            self.report.awaits_upload = True
            self.report.recoverable_seconds = round(runtime.monotonic() - executor.begun, 3)
            executor.leave_upload_to_agents(participant_names(executor.nodes))

    def build_commit_once(self) -> Commit:
        """Fill the report and return the commit. The caches and the repository must get the same id."""
        if self._commit is None:
            _fill_report(self.request, self.executor, self.done, self.report)
            _check_placement(self.executor.nodes, self.report)
            before = self.caches.before if self.caches else ()
            self._commit = build_commit(self.request, self.executor, self.report, before, self.groups)
        return self._commit

    def conclude(self, done: OperationResult) -> bool:
        """Commit the snapshot. Return whether it can be restored, so that `--stop` may kill the trees."""
        executor = self.executor
        report = self.report
        if report.awaits_upload:
            report.snapshot = self.build_commit_once().snapshot
        else:
            self._write_commit(done)
        defer_signals()
        # Record the stop before any tree is killed: its node may vanish at once, and this command with it.
        executor.mark_stopping(self.request.job, stopping=stops_job(self.request, report))
        is_restorable = not restore_obstacles(report.findings)
        if is_restorable and self.request.before_release:
            self.request.before_release(report)
            return False
        return is_restorable

    def _write_commit(self, done: OperationResult) -> None:
        executor = self.executor
        if executor.in_cluster and not self.request.has_deadline:
            defer_signals()  # all nodes have stored their part: too much to throw away
        executor.stage("commit")
        # The snapshot reuses stored chunks, which may have been marked for deletion meanwhile. So the commit
        # needs to know when the nodes last read those marks, and whether they found all their packs.
        trees = (done.results(take_messages.UPLOAD) or done.results(take_messages.PAGES)).values()
        self.checks.note_unmarked(tree["unmarked_after"] for tree in trees)
        self.checks.packs_exist = all(tree["packs_exist"] for tree in trees)
        self.report.snapshot = write_commit(
            self.repository, self.checks, self.build_commit_once(), keep_id=self.caches is not None
        )
        self.report.durable_seconds = round(runtime.monotonic() - executor.begun, 3)


def _check_placement(nodes: Sequence[str], report: TakeReport) -> None:
    """Add a finding if a restore would refuse the trees for their sockets (P9), as it does when the tasks of
    a node have inherited one listener.
    """
    trees = list(report.node_facts.items())
    if len(set(nodes)) == len(nodes) or not all("outline" in tree for _, tree in trees):
        return
    # A container with a network of its own counts as a node.
    old_trees = [
        old_tree(name if "interfaces" in tree["outline"] else node, {}, tree["outline"])
        for node, (name, tree) in zip(nodes, trees, strict=True)
    ]
    what = "a restore that puts these trees on one node again would be refused"
    fix = "don't let them share a socket; under Slurm, give srun --mpi=none, or start one task for each node"
    _, first_tree = trees[0]
    first_tree["findings"] += [
        Finding(NOT_RESTORABLE, Severity.WARNING, what, collision, fix).to_json()
        for collision in collisions_in_place(old_trees)
    ]


def _finish_stop(request: TakeRequest, executor: Executor, done: OperationResult, report: TakeReport) -> None:
    """After a take with `--stop`, record the job's end, and kill the trees that have not confirmed theirs."""
    obstacles = restore_obstacles(report.findings)
    if obstacles:
        level = "cached" if report.awaits_upload else "durable"
        raise NotEndedError(evidence=[*obstacles, f"the snapshot {report.snapshot} is {level}"])
    if request.before_release:
        return
    if not request.restart:
        report.notes += executor.mark_stopped(request.job)
    survivor_notes = executor.kill_unconfirmed(request.job, done)
    report.notes += survivor_notes
    report.stopped_job = not survivor_notes


def _without(result: JsonObject, *keys: str) -> JsonObject:
    """Return a participant's result without keys that only the coordinator needs, and no user."""
    return {key: value for key, value in result.items() if key not in keys}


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
    all_findings = {name: opened[name]["findings"] + stored[name]["findings"] for name in names}
    findings = executor.filter_findings(request.job, all_findings)
    for name in names:
        facts = {**opened[name], **stored[name], "findings": findings[name]}
        report.node_facts[name] = cast(TakenTree, _without(facts, "share", "unmarked_after", "forecast"))
        resumed = _pause_end(done, name)
        report.node_times[name] = resumed["times"]
        if report.local is None:  # a local report has these notes among its findings
            report.notes += [f"{name}: {note}" for note in resumed.get("notes", [])]
    if not request.stop:
        # `went` is when the tree resumed, in seconds since it was stopped.
        report.pause_seconds = max(times["went"] for times in report.node_times.values())
