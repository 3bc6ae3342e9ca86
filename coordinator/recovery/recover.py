"""`cw-snapshot recover`: after a node loss, restores all of a job's trees from one snapshot, with spares in
place of the lost nodes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources
from cw_snapshot.coordinator.cluster.interrupted_migration import settle
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, stale_trees
from cw_snapshot.coordinator.cluster.spares import NodeReplacement, NoSpareError, require_no_other_job
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth, witnesses_of
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import (
    InterruptedBySignalError,
    interruptible,
    raise_if_interrupted,
)
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.operations.remembered_addresses import return_to_first_nodes
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.operations.abort import (
    abort_remote_takes_and_migrations,
    abort_takes_and_migrations,
)
from cw_snapshot.coordinator.records.operations.recording import Operation, operation
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.records.store.interface import HoldLostError
from cw_snapshot.coordinator.recovery.accounting import record_recovery
from cw_snapshot.coordinator.recovery.container_rollback import ContainerRollback
from cw_snapshot.coordinator.recovery.failure_detector import FailureDetector, NodeLossReport
from cw_snapshot.coordinator.recovery.fallback import RECOVERY, restore_newest
from cw_snapshot.coordinator.recovery.old_incarnation import JobChangedError, OldIncarnation
from cw_snapshot.coordinator.recovery.reports import RecoverReport, RecoveryTimer
from cw_snapshot.coordinator.recovery.same_step import (
    ReplayBrokenError,
    ReplayRefusedError,
    SameStepRecovery,
    has_hook,
    restore_bytes_of,
)
from cw_snapshot.coordinator.recovery.snapshot_choice import choose_snapshots, offered_snapshots
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

_NODE_DOES_NOT_FIT = ("files-differ", "restore-refused", "placement")
"""The error codes of a refused restore after which a recovery leaves the surviving trees where they were."""
_TAKEN_OVER = ("hold-lost", "old-epoch")


@dataclass(frozen=True, slots=True)
class RecoverRequest:
    """The options of `cw-snapshot recover`."""

    job: str
    spares: Sequence[str]
    assume_dead: Sequence[str]
    broken: Sequence[str]
    drain: str | None
    wait: timedelta
    files: FilePolicy
    step_pattern: re.Pattern[str]
    plan_only: bool
    if_idle: bool = False
    outage: tuple[str, float] | None = None
    """A policy's note that the job is down: the incarnation's `started`, and since when."""


class Recovery:
    """One run of `cw-snapshot recover`. It kills the job's surviving trees only once it has proof that the
    lost nodes are dead, a snapshot to restore, and enough spare nodes.
    """

    def __init__(
        self,
        request: RecoverRequest,
        settings: Settings,
        cluster: Cluster,
        progress: ProgressSink,
        log: Callable[[str], None],
    ) -> None:
        self._request = request
        self._settings = settings
        self._cluster = cluster
        self._progress = progress
        self._job = request.job
        self._store = JobRecords.of(settings)
        self._jobs = self._store.cluster
        self._old = OldIncarnation(self._job, self._jobs, cluster)
        self._known = self._jobs.find(self._job)
        self._detector = FailureDetector(
            self._job, self._jobs, cluster, settings, request.assume_dead, request.broken, log
        )
        self._report = RecoverReport(request.job)
        self._timer = RecoveryTimer(self._report, cluster, request.step_pattern)
        self._placement_notes: list[str] = []
        self._refusals: list[str] = []
        """The scheduler's errors about releasing or draining nodes. They are reported even if the recovery
        starts over.
        """
        self._recording = ExitStack()
        self._op: Operation | None = None
        self._waited: float | None = None
        """For how many seconds a policy had seen the job down when this recovery began."""
        self._lost_job: ClusterJob | None = None
        self._newest_durable: Commit | None = None
        self._check_holds: Callable[[], None] = lambda: None

    def run(self) -> RecoverReport:
        """Recover the job, or in a dry run only plan the recovery, and return the report.

        :raises CwError: the job could not be recovered. It is safe to try again.
        """
        if self._request.plan_only:
            self._jobs.require_store(self._job)
            self._recover(self._detector.wait_for_proof(timedelta()))
            return self._report
        broken: list[RecoverReport] = []
        with audit.action(self._settings, "recover", job=self._job), self._recording:
            with self._jobs.restart_lock(self._job):
                while True:
                    try:
                        restored = self._recover(self._detect_loss())
                        break
                    except JobChangedError:
                        self._report = RecoverReport(self._job, notes=["another command has changed the job"])
                    except ReplayBrokenError as error:
                        broken.append(self._report)
                        self._report = RecoverReport(self._job)
                        if not isinstance(error, ReplayRefusedError):  # the rollback gives that as its reason
                            self._report.notes.append(f"the same-step replay was given up: {error}")
                        self._report.operation = broken[-1].operation
                    self._timer.report = self._report
                    if broken:
                        self._timer.keep_death(broken[0])
            for earlier in reversed(broken):
                self._report.add_earlier_try(earlier)
            self._report.notes += self._refusals
            if restored:
                self._phase("first-step")
                self._timer.await_first_step(restored)
            if self._report.recovered and self._lost_job:
                record_recovery(
                    self._settings, self._lost_job, self._report, self._newest_durable, self._waited
                )
        return self._report

    def _begin_operation(self, job: ClusterJob, commit: Commit) -> None:
        """Record the recovery as an operation, from now to the job's first step. Refusals leave no record: a
        policy repeats them every few seconds.
        """
        if self._op:  # the same-step replay was given up
            self._phase("stop")
            return
        details: dict[str, object] = {"owner": owner_of(job), "snapshot": commit.snapshot}
        details["lost_nodes"] = self._report.lost_nodes
        if (outage := self._request.outage) and outage[0] == job.started:
            self._waited = round(max(0.0, runtime.time() - outage[1]), 1)
            details["waited_seconds"] = self._waited
        self._lost_job = job
        self._recording.enter_context(interruptible())
        self._op = op = self._recording.enter_context(
            operation(self._settings, "recover", job.id, details, nodes=job.nodes)
        )
        self._report.operation = op.id
        self._recording.callback(lambda: op.result.update(asdict(self._report)))
        self._phase("stop")

    def _phase(self, name: str) -> None:
        if self._op:
            self._op.phase(name)

    def _detect_loss(self) -> NodeLossReport:
        found = self._detector.wait_for_proof(self._request.wait)
        if found.loss.is_down and self._resolve_pending_operations(found):
            found = self._detector.wait_for_proof(self._request.wait)
        self._timer.lap("proof")
        return found

    def _abort_operations(self) -> None:
        """Abort the job's takes and migrations, which would wait a long time for the dead nodes."""
        self._jobs.confirm(self._job)  # if we have lost our hold, they may be our successor's
        ended = abort_takes_and_migrations(self._settings.state_dir, self._job, deadlines.HURRIED_ABORT)
        ended += abort_remote_takes_and_migrations(self._settings, self._job, deadlines.HURRIED_ABORT)
        self._report.notes += [f"aborted {name}" for name in ended]

    def _resolve_pending_operations(self, found: NodeLossReport) -> bool:
        """Abort the job's takes and migrations, and complete or undo a migration that was interrupted. Return
        whether the nodes must be asked again which trees they have.

        The job may turn out to be intact, if only one side of a migration has died or a restore has just
        finished.

        :raises BusyError: the job is being started or restored.
        """
        # A restore that has got its lease since the survey may run on the silent nodes.
        before = found.job if found.job.awaits_lease else self._jobs.find(self._job)
        self._abort_operations()
        with self._jobs.lock(self._job):
            migration = self._jobs.open_migration(self._job)
            if migration is None or migration.verdict or found.dead_by_lease:
                return self._jobs.find(self._job) != before or not found.loss.suspects
            settle(
                self._jobs, migration, self._cluster.only(found.survey.awake), assume_dead=found.loss.proofs
            )
        self._report.notes.append(f"settled the interrupted migration {migration.operation}")
        return True

    def _recover(self, found: NodeLossReport) -> RestoreReport | None:
        """Bring the job back if it is down. Return its restore, if the first step is still to be awaited."""
        job = found.job
        report = self._report
        report.notes += [f"{n} is no node of the job" for n in self._request.broken if n not in job.nodes]
        if not found.loss.is_down:
            self._report_no_loss(found)
            return None
        self._report_loss(found)
        replacement = NodeReplacement(
            job,
            self._jobs,
            self._cluster,
            self._settings,
            self._refusals,
            plan_only=self._request.plan_only,
            if_idle=self._request.if_idle,
        )
        with offered_snapshots(found, self._settings, self._cluster) as offered:
            report.notes += offered.notes
            levels = {candidate.commit.snapshot: candidate.level for candidate in offered.snapshots}
            commits = choose_snapshots(job, offered, self._settings, report)
            commit = commits[0]
            self._newest_durable = next((c for c in commits if levels[c.snapshot] == "durable"), None)
            self._timer.time_death(found)
            self._timer.lap("choice")
            if summary_of(commit).get("containers"):
                self._roll_back_containers(found, commit, levels)
                return None
            restored = replay = None
            with self._spares(replacement, found.survey) as spares:
                self._timer.lap("spares")
                nodes = [spares.get(node, node) for node in job.nodes]
                self._note_trees(job, _preferred_nodes(job, commit, nodes), nodes)
                if not self._request.plan_only:
                    replay = self._end_old_incarnation(found, commit, nodes, replacement)
                    commit, restored = self._restore_any(found, commits, nodes, offered)
                elif wants_same_step(job.labels):
                    report.notes.append(
                        "a same-step recovery would be tried first; the work to do again applies only "
                        "if that fails"
                    )
                self._timer.time_redone(job, commit)
                if restored:
                    self._note_running(restored)
                    self._note_lost_lease(job)
        report.snapshot = commit.snapshot
        report.level = levels[commit.snapshot]
        return None if replay and self._replay(replay) else restored

    def _report_no_loss(self, found: NodeLossReport) -> None:
        job = found.job
        report = self._report
        if found.loss.is_stopped:
            report.state = "stopped"
        elif found.loss.exit_codes:
            report.state = "failed"
            report.exit_codes = found.loss.exit_codes
        else:
            report.state = "finished" if found.loss.is_over else "running"
        self._kill_stale_trees(found)
        known = self._jobs.find(job.id)
        if known and job.incarnation > known.incarnation:
            where = f"incarnation {job.incarnation} on {', '.join(job.nodes)}"
            report.notes.append(
                f"another machine has restored the job as {where}: take and migrate it from there"
            )
        if found.loss.exit_codes and found.loss.survivors:
            alone = ", ".join(tree.node for tree in found.loss.survivors.values())
            fix = f"`cw-snapshot stop {job.id}`, then restore it"
            report.notes.append(f"a part of the job has failed, and the rest still runs on {alone}: {fix}")

    def _report_loss(self, found: NodeLossReport) -> None:
        report = self._report
        report.causes = found.causes
        report.lost_nodes = [node for node, cause in found.causes.items() if cause != "unfinished"]
        report.proofs = found.reported_proofs
        witnesses = WitnessHealth.of(witnesses_of(found.job, self._cluster), found.survey.awake)
        if found.job.lease and witnesses.margin < 0:
            report.notes.append(
                f"the job's lease was not renewed, which also kills the ranks on healthy nodes: {witnesses}"
            )

    def _end_old_incarnation(
        self, found: NodeLossReport, commit: Commit, nodes: Sequence[str], replacement: NodeReplacement
    ) -> SameStepRecovery | None:
        """Rescue the survivors if the job has the hook, and kill them. Return the rescue."""
        running = self._old.still_running(found.survey)
        replacement.check_holds()
        self._begin_operation(found.job, commit)
        try:
            replay = None
            if wants_same_step(found.job.labels):
                replay = self._rescue(found, running, commit, nodes)
            self._kill_and_fence(found, running)
            self._clear_old_stop(found)
            raise_if_interrupted()
        except InterruptedBySignalError as error:
            error.fix = _advice(error, self._job)
            raise
        replacement.check_holds()  # the wait for a lease's end may have been long
        self._phase("restore")
        self._check_holds = replacement.check_holds
        return replay

    def _rescue(
        self, found: NodeLossReport, running: Sequence[TreeRecord], commit: Commit, nodes: Sequence[str]
    ) -> SameStepRecovery:
        replay = SameStepRecovery(self._job, self._cluster, list(found.survey.awake))
        current = (tree for tree in running if tree.incarnation >= found.job.incarnation)
        replay.rescue([(tree.node, tree.tree) for tree in current], commit.snapshot, restore_bytes_of(commit))
        replay.begin_copy(nodes)
        self._timer.lap("rescue")
        return replay

    def _has_loss(self) -> bool:
        return self._detector.wait_for_proof(self._request.wait).loss.is_down

    def _replay(self, replay: SameStepRecovery) -> bool:
        """Bring the restored job to the step at which it was rescued. Return whether it has skipped steps."""
        self._phase("first-step")
        self._report.same_step = replay.report
        if job := replay.hand_over_recorded(self._jobs):
            replay.await_proof(job, self._has_loss)
        if skipped := bool(replay.report.skipped_steps):
            self._timer.time_replay(replay.report, replay.installed_at or runtime.time())
        return skipped

    @contextmanager
    def _spares(self, replacement: NodeReplacement, survey: NodeSurvey) -> Iterator[dict[str, str]]:
        """Hold a spare for each node that must be replaced, and yield them by that node."""
        with ExitStack() as held:
            dead, named = replacement.to_replace(self._request.broken, self._request.spares, survey)
            try:
                spares = held.enter_context(replacement.acquire(dead, named, survey, self._request.drain))
            except (NoSpareError, NoSparesError):
                if not self._request.plan_only:
                    self._old.still_running(survey)  # another machine may have put this very job on the spare
                raise
            yield spares

    def _note_trees(self, job: ClusterJob, chosen: Sequence[str], nodes: Sequence[str]) -> None:
        """Report the `chosen` node of each tree, and why a survivor does not stay as in `nodes`."""
        self._report.trees = [{"tree": t, "from": job.nodes[t], "to": node} for t, node in enumerate(chosen)]
        # A later try may choose other nodes, so its notes replace those of the try before.
        kept = [note for note in self._report.notes if note not in self._placement_notes]
        self._placement_notes = [
            f"tree {tree} returns to {node}, because the job still uses that node's address for this tree"
            for tree, node in enumerate(chosen)
            if node != nodes[tree] == job.nodes[tree]
        ]
        self._report.notes[:] = kept + self._placement_notes

    def _roll_back_containers(self, found: NodeLossReport, commit: Commit, levels: Mapping[str, str]) -> None:
        """Recover a job in containers: kill the survivors, and wait until the standbys have restored it. They
        choose the snapshot as at any start, and tree 0's node gets the job's record.

        :param levels: whether each snapshot is durable or recoverable.
        """
        job = found.job
        request = self._request
        report = self._report
        silent = {*self._cluster.nodes, *found.loss.suspects} - set(found.survey.awake)
        declared = RollbackOrder(dead=sorted(silent), broken=[*request.broken], spares=[*request.spares])
        if request.files is not FilePolicy.REWIND:  # the default leaves the standbys their own choice
            declared["files"] = request.files.value
        rollback = ContainerRollback(
            job.id, owner_of(job), len(job.nodes), self._settings, self._jobs, self._cluster, declared
        )
        containers = rollback.survey(without=declared["dead"])
        if rollback.is_restoring(containers):
            raise BusyError(job=job.id, evidence=["its containers are restoring it"])
        self._old.still_running(found.survey)
        chosen = rollback.plan(containers)
        assert containers.loss is not None
        if request.if_idle and (named := {standby.node for standby in chosen.values()} & set(request.spares)):
            require_no_other_job(job.id, self._cluster, named)
        nodes = [(chosen.get(t) or containers.loss.survivors[t]).node for t in range(len(job.nodes))]
        self._timer.lap("spares")
        report.snapshot = commit.snapshot
        if not request.plan_only:
            self._begin_operation(job, commit)
            if has_hook(commit) and chosen:
                rollback.rescue_and_end_survivors(containers, commit)
                self._timer.lap("rescue")
            else:
                rollback.end_survivors(containers)
            self._timer.lap("stop")
            self._phase("restore")
            trees = rollback.await_restore(containers, nodes[0])
            self._timer.time_running()
            if has_hook(commit):
                self._phase("first-step")
                trees, report.same_step = rollback.await_replay(containers, trees)
            nodes = [tree.node for tree in trees]
            report.snapshot = trees[0].restored_from
            report.recovered = True
            report.incarnation = trees[0].incarnation
            for node in report.lost_nodes if request.drain else ():
                if node not in nodes:
                    Membership.of(self._settings).drain(node, request.drain or "")
        self._note_trees(job, nodes, nodes)
        self._timer.time_redone(job, commit)
        if report.same_step and report.same_step.skipped_steps:
            self._timer.time_replay(report.same_step, runtime.time())
        report.level = levels.get(report.snapshot, "durable")

    # -- ending the old incarnation -----------------------------------------------------

    def _kill_stale_trees(self, found: NodeLossReport) -> None:
        trees = stale_trees(found.job, found.survey.seen)
        did = "still runs" if self._request.plan_only else "still ran, and was killed"
        self._report.notes += [
            f"{tree.node}: tree {tree.tree} of incarnation {tree.incarnation} {did}" for tree in trees
        ]
        if not self._request.plan_only:
            self._old.kill(trees)

    def _kill_and_fence(self, found: NodeLossReport, running: Sequence[TreeRecord]) -> None:
        """Kill the job's trees on the nodes that answer, and wait for the end of its lease on the others. On
        return, no tree of the job runs anywhere.
        """
        safe_at = self._old.fence(found)
        self._old.kill(running)
        if running:
            self._timer.time_stop(found.job, runtime.time())
        runtime.sleep(max(0.0, safe_at - runtime.monotonic()))
        self._timer.lap("stop")

    # -- beginning the new one ----------------------------------------------------------

    def _clear_old_stop(self, found: NodeLossReport) -> None:
        """If this machine's record of the job says that a user stopped it, replace it with the record of the
        incarnation being recovered.

        Such a record is out of date: the job was started or restored again from another machine after that
        stop.
        """
        if self._known and self._known.stop_asked:
            with self._jobs.lock(self._job):
                if self._jobs.find(self._job) == self._known:
                    self._jobs.save(found.job)

    def _restore_any(
        self, found: NodeLossReport, commits: Sequence[Commit], nodes: Sequence[str], offered: RecoverySources
    ) -> tuple[Commit, RestoreReport]:
        """Restore the newest of `commits` that works."""
        notes = self._report.notes
        durable = [candidate.commit for candidate in offered.snapshots if candidate.level == "durable"]

        def use_stores_copy(commit: Commit, error: CwError) -> bool:
            copy_may_be_damaged = error.exit_code is ExitCode.INTEGRITY or isinstance(
                error, RestoreAbortedError
            )
            if not (copy_may_be_damaged and commit in durable):
                return False
            if switched := offered.repository.use_store_index(commit.snapshot):
                notes.append(f"the cached copy of {commit.snapshot} can't be restored: {_in_short(error)}")
            return switched

        def pass_over(commit: Commit, error: CwError) -> None:
            if commit is commits[-1]:
                raise error
            notes.append(f"the newer {commit.snapshot} can't be restored: {_in_short(error)}")

        try:
            restored = restore_newest(
                commits,
                lambda commit: self._restore(found, commit, nodes, offered.repository),
                RECOVERY,
                on_passing_over=pass_over,
                switch_copy=use_stores_copy,
            )
        except CwError as error:
            if error.code == "node-unreachable":  # agents hang up on a command that was stopped for long
                self._check_holds()
            if error.code in _TAKEN_OVER and self._jobs.shared:  # the job may run again by now
                error.fix = HoldLostError(key=self._job).fix
            else:
                error.evidence += [*notes, "the job's surviving trees were ended"]
                error.fix = _advice(error, self._job)
            raise
        assert restored, "the last failure was raised"
        return restored

    def _restore(
        self, found: NodeLossReport, commit: Commit, nodes: Sequence[str], repository: Repository
    ) -> RestoreReport:
        known = self._jobs.find(self._job)
        all_nodes = {*self._cluster.nodes, *found.loss.suspects, *(known.nodes if known else ())}
        request = RestoreRequest(
            commit.ref,
            self._request.files,
            assume_dead=sorted(all_nodes - set(found.survey.awake)),
            replaces=found.job,
            lease=found.lease.term if found.lease else None,
            within=self._report.operation,
        )
        deadline = runtime.monotonic() + deadlines.GIVE_UP.total_seconds()
        chosen = _preferred_nodes(found.job, commit, nodes)
        while True:
            try:
                self._note_trees(found.job, chosen, nodes)
                site = ClusterExecutor(self._store, self._settings, chosen, self._cluster)
                site.check_holds = self._check_holds
                return restore(request, site, repository, self._progress)
            except CwError as error:
                if error.code in _NODE_DOES_NOT_FIT and chosen != list(nodes):
                    chosen = list(nodes)  # a surviving tree may need files that only its node has
                elif error.code in ("no-majority", "too-few-witnesses") and request.lease != timedelta():
                    self._report.notes.append(f"the job has no lease any more: {error.message}")
                    request = replace(request, lease=timedelta())
                elif error.code != "busy" or runtime.monotonic() > deadline:
                    raise
            self._abort_operations()  # a new take may have begun, or a node is still undoing one
            runtime.sleep(deadlines.HURRIED_ABORT.total_seconds())

    def _note_lost_lease(self, before: ClusterJob) -> None:
        """If the job had a lease and has none now, keep a warning in its record, which `ps` shows."""
        if before.lease or any(finding.get("code") == leases.NO_LEASE for finding in before.start_findings):
            what = "it has run without its lease since a recovery, so a silent node can't be proven dead"
            fix = "bring the witnesses back; a policy with `lease` then gives the job a new lease"
            lost = Finding(leases.NO_LEASE, Severity.WARNING, what, "too few witnesses answered", fix)
            with dropping(OSError, CwError):  # the report says it too
                if (now := self._jobs.find(self._job)) and not now.lease:
                    self._jobs.update(now, start_findings=[*now.start_findings, lost.to_json()])

    def _note_running(self, restored: RestoreReport) -> None:
        self._timer.time_running()
        report = self._report
        report.recovered = True
        report.incarnation = restored.incarnation
        report.notes += restored.notes
        for tree, facts in zip(report.trees, restored.node_facts.values(), strict=True):
            tree["source_bytes"] = facts.get("source_bytes")


def _preferred_nodes(job: ClusterJob, commit: Commit, nodes: Sequence[str]) -> list[str]:
    """Return `nodes`, but with each spare given to the tree that was started on it."""
    taken = ClusterJob.of_commit(commit)
    first = taken.start_nodes if taken else []
    return return_to_first_nodes(first[: len(nodes)], job.nodes, nodes)


def _in_short(error: CwError) -> str:
    return " ".join([error.message, *error.evidence[:1]])


def _advice(error: CwError, job: str) -> str:
    """Return the advice to show the user when a recovery's restore has failed.

    If it is unknown whether the restore resumed the job, its own advice is not used. That would be to run
    `cw-snapshot stop`, and a stopped job can't be recovered.
    """
    again = f"`cw-snapshot recover {job}`, with the same options, tries again."
    has_no_other_advice = isinstance(error, RestoreAbortedError) and error.only_needs_another_try
    if error.code == "restore-unsure" or has_no_other_advice:
        return again
    return f"{error.fix} {again}".lstrip() if error.exit_code is ExitCode.ABORTED else error.fix
