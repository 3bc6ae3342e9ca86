"""How `cw-snapshot recover` brings back a job that runs in no containers: it restores the job itself, with
spares in place of the lost nodes.

recovery/driver.py calls the public methods in the order in which they stand here. `rescue` and `replay` are
only for a job with the same-step hook (docs/internals/same-step.md). The steps share the state of the
`command` (party.py): its `latest` survey of the nodes, the `commits` to try, newest first, and the report.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.spares import NodeReplacement, NoSpareError
from cw_snapshot.coordinator.cluster.witness_choice import with_witnesses_of
from cw_snapshot.coordinator.dataplane.outlines import outlines_of_trees
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, raise_if_interrupted
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.operations import gpu_targets
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.operations.remembered_addresses import return_to_first_nodes
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.store.interface import HoldLostError
from cw_snapshot.coordinator.recovery.command.party import RecoverCommand
from cw_snapshot.coordinator.recovery.decision import Knowledge
from cw_snapshot.coordinator.recovery.driver import Effects
from cw_snapshot.coordinator.recovery.resume.job import ResumeOrder, resume_job
from cw_snapshot.coordinator.recovery.resume.sources import ChosenSnapshots
from cw_snapshot.coordinator.recovery.same_step import SameStepRecovery, restore_bytes_of
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

_NODE_DOES_NOT_FIT = ("files-differ", "files-changed", "restore-refused", "placement", "nvlink-domain-split")
"""The error codes of a refused restore after which a recovery leaves the surviving trees where they were."""
_TAKEN_OVER = ("hold-lost", "old-epoch")
"""The error codes which say that another command has taken over the job."""


class ProcessEffects(Effects):
    """The recovery's steps for a job outside containers. `Effects` says what each is for.

    :param has_loss: says whether the restored job has lost a tree.
    """

    def __init__(self, command: RecoverCommand, progress: ProgressSink, has_loss: Callable[[], bool]) -> None:
        self._command = command
        self._progress = progress
        self._has_loss = has_loss
        self._loss_report = command.latest
        job = command.latest.job
        self._job = job
        self._nodes = job.nodes
        """Each tree's node. :meth:`choose_replacements` puts the spares in place of the lost nodes."""
        self._file_policy = command.request.files or FilePolicy.CHECK
        self._replay = SameStepRecovery(job.id, command.cluster, list(self._loss_report.survey.awake))
        self._replacement = NodeReplacement(
            job,
            command.jobs,
            command.cluster,
            command.settings,
            command.refusals,
            plan_only=command.request.plan_only,
            if_idle=command.request.if_idle,
        )
        self.restored: RestoreReport | None = None
        """The restore, if the job's first step is still to be awaited."""

    def choose_replacements(self, knowledge: Knowledge) -> None:
        """Reserve a spare for each lost node, and check that a snapshot fits the new nodes."""
        command = self._command
        request = command.request
        survey = self._loss_report.survey
        dead_nodes, named_spares = self._replacement.to_replace(request.broken, request.spares, survey)
        try:
            spares = command.held.enter_context(
                self._replacement.acquire(dead_nodes, named_spares, survey, request.drain)
            )
        except (NoSpareError, NoSparesError):
            if not request.plan_only:
                # Another machine may have put this very job on the spare. This call then raises
                # JobChangedError in place of the refusal, and the recovery starts over.
                command.confirm(knowledge)
            raise
        command.timer.lap("spares")
        self._nodes = [spares.get(node, node) for node in self._job.nodes]
        if spares and choice.uses_gpus(self._job.labels):
            self._check_nvlink_domains()
        command.drop_refused_snapshots(self._refused_files)
        command.note_trees(self._preferred_nodes(command.commits[0]), self._nodes)
        if request.plan_only and knowledge.has_hook:
            command.report.notes.append(
                "a same-step recovery would be tried first; the work to do again applies only if that fails"
            )

    def _refused_files(self, commit: Commit) -> list[str]:
        """Return the files that refuse a snapshot; none if either placement that the restore tries fits."""

        def refusals_on(nodes: list[str]) -> list[str]:
            no_standby_pid = 0  # only containers have a standby
            targets = [(node, no_standby_pid) for node in nodes]
            return self._command.refused_files(targets, [self._file_policy], commit)

        preferred = self._preferred_nodes(commit)
        with dropping(FilesChangedError):
            if preferred != self._nodes and not refusals_on(preferred):
                return []
        return refusals_on(self._nodes)

    def _check_nvlink_domains(self) -> None:
        """Refuse spares outside the job's NVLink domain now. The restore would, but only after the kill."""
        command = self._command
        domains = []
        with dropping(CwError):  # the restore passes over a damaged snapshot
            domains = gpu_targets.domains_in(
                outlines_of_trees(command.offered.repository, command.commits[0])
            )
        gpu_targets.require_nvlink_domains(domains, command.cluster, self._nodes, command.settings)

    def prepare(self, knowledge: Knowledge) -> None:
        """Raise if the spares are no longer ours, and otherwise record that the recovery has begun."""
        self._replacement.check_holds()
        self._command.begin_operation()

    def rescue(self, knowledge: Knowledge) -> None:
        """Save the survivors' newest training state, and begin to copy it to the new nodes."""
        commit = self._command.commits[0]
        current_trees = [tree for tree in self._command.running if tree.incarnation >= self._job.incarnation]
        survivors = [(tree.node, tree.tree) for tree in current_trees]
        self._replay.rescue(survivors, commit.snapshot, restore_bytes_of(commit))
        self._replay.begin_copy(self._nodes)
        self._command.timer.lap("rescue")

    def fence(self, knowledge: Knowledge) -> Knowledge:
        """Have the witnesses stop renewing the job's lease.

        If the lease is the only proof of a node's death, the result says when it ends for each tree. The
        driver then waits for that before the restore.
        """
        job = self._job
        # If we fail and the lost nodes return, the job must still be recovered.
        self._command.jobs.mark_leaving(
            job, list(dict.fromkeys(job.nodes[tree] for tree in knowledge.loss.lost))
        )
        witnesses = with_witnesses_of(job, self._command.cluster)
        end_lease = partial(leases.fence, job.id, job.incarnation, witnesses, job.started)
        if knowledge.loss.dead_by_lease:
            seconds_left = end_lease().left
            now = runtime.monotonic()
            return replace(
                knowledge, lease_ends={tree: now + seconds for tree, seconds in seconds_left.items()}
            )
        if self._loss_report.lease:
            with dropping(CwError):  # only in case a node was wrongly assumed dead
                end_lease()
        return knowledge

    def end_survivors(self, knowledge: Knowledge) -> None:
        self._command.kill(self._command.running)
        if self._command.running:
            self._command.timer.time_stop(self._job, runtime.time())

    def restore(self, knowledge: Knowledge) -> None:
        command = self._command
        command.timer.lap("stop")
        self._clear_old_stop()
        raise_if_interrupted()
        self._replacement.check_holds()  # the wait for a lease's end may have been long
        command.phase("restore")
        commit, restored = self._restore_any()
        self.restored = restored
        command.note_snapshot(commit.snapshot)
        command.timer.time_redone(self._job, commit)
        command.timer.time_running()
        report = command.report
        report.recovered = True
        report.incarnation = restored.incarnation
        report.notes += restored.notes
        for tree, facts in zip(report.trees, restored.node_facts.values(), strict=True):
            tree["source_bytes"] = facts.get("source_bytes")
        self._note_lost_lease()
        command.held.close()  # a replay may take long, and needs neither the caches nor the old nodes

    def replay(self, knowledge: Knowledge) -> None:
        """Have the restored job skip forward to the rescued state, and wait until it has verified that."""
        command = self._command
        replay = self._replay
        command.phase("first-step")
        command.report.same_step = replay.report
        job = replay.hand_over_recorded(command.jobs)
        if job:
            replay.await_proof(job, self._has_loss)
        if replay.report.skipped_steps:
            command.timer.time_replay(replay.report, replay.installed_at or runtime.time())
            self.restored = None  # the replay has timed the first step, so nobody need wait for it

    def _clear_old_stop(self) -> None:
        """If this machine's record of the job says that a user stopped it, replace it with the record of the
        incarnation being recovered. Another machine has started or restored the job after that stop.
        """
        jobs = self._command.jobs
        first_record = self._command.first_record
        if first_record and first_record.stop_asked:
            with jobs.lock(first_record.id):
                if jobs.find(first_record.id) == first_record:
                    jobs.save(self._job)

    def _restore_any(self) -> tuple[Commit, RestoreReport]:
        """Restore the newest of the chosen snapshots that works."""
        command = self._command
        notes = command.report.notes

        source = ChosenSnapshots(command.offered, command.commits, notes.append)
        order = ResumeOrder(command.job, source, self._file_policy, is_recovery=True)
        try:
            result = resume_job(order, self._restore, command.settings)
        except CwError as error:
            if error.code == "node-unreachable":  # agents hang up on a command that was stopped for long
                self._replacement.check_holds()
            if error.code in _TAKEN_OVER and command.jobs.locks_expire:  # the job may run again by now
                error.fix = HoldLostError(key=command.job).fix
            else:
                error.evidence += [*notes, "the job's surviving trees were ended"]
                # A signal may come at any step, so `Recovery` gives the advice for it.
                if not isinstance(error, InterruptedBySignalError):
                    error.fix = advice(error, command.job)
            raise
        assert result.report, "the last failure was raised"
        return self._commit_of(result.report.snapshot), result.report

    def _commit_of(self, snapshot: str) -> Commit:
        return next(commit for commit in self._command.commits if commit.snapshot == snapshot)

    def _restore(self, request: RestoreRequest, repository: Repository) -> RestoreReport:
        """Restore one snapshot. If that helps, try again on other nodes, without a lease, or later."""
        command = self._command
        loss_report = self._loss_report
        record = command.jobs.find(command.job)
        all_nodes = {*command.cluster.nodes, *loss_report.loss.suspects, *(record.nodes if record else ())}
        request = replace(
            request,
            assume_dead=sorted(all_nodes - set(loss_report.survey.awake)),
            replaces=self._job,
            lease=loss_report.lease.term if loss_report.lease else None,
            within=command.report.operation,
            ended_by=command.ended_by,
            # A same-step replay can skip a step that saved a checkpoint only if those files are still there.
            keeps_checkpoints=wants_same_step(self._job.labels),
        )
        deadline = runtime.monotonic() + deadlines.GIVE_UP.total_seconds()
        nodes = self._preferred_nodes(self._commit_of(request.snapshot.snapshot))
        while True:
            try:
                command.note_trees(nodes, self._nodes)
                executor = ClusterExecutor(command.store, command.settings, nodes, command.cluster)
                executor.check_holds = self._replacement.check_holds
                return restore(request, executor, repository, self._progress)
            except CwError as error:
                if error.code in _NODE_DOES_NOT_FIT and nodes != self._nodes:
                    nodes = self._nodes  # a surviving tree may need files that only its node has
                elif error.code in ("no-majority", "too-few-witnesses") and request.lease != timedelta():
                    command.report.notes.append(f"the job has no lease any more: {error.message}")
                    request = replace(request, lease=timedelta())
                else:
                    may_wait_for_nodes = error.code == "busy" and runtime.monotonic() <= deadline
                    if not may_wait_for_nodes:
                        raise
            command.abort_operations()  # a new take may have begun, or a node is still undoing one
            runtime.sleep(deadlines.HURRIED_ABORT.total_seconds())

    def _preferred_nodes(self, commit: Commit) -> list[str]:
        """Return the new nodes, but with each spare given to the tree that was started on it."""
        snapshot_record = ClusterJob.of_commit(commit)
        first_nodes = snapshot_record.start_nodes if snapshot_record else []
        return return_to_first_nodes(first_nodes[: len(self._nodes)], self._job.nodes, self._nodes)

    def _note_lost_lease(self) -> None:
        """If the job had a lease and has none now, keep a warning in its record, which `ps` shows."""
        old_record = self._job
        jobs = self._command.jobs
        if old_record.lease or any(
            finding.get("code") == leases.NO_LEASE for finding in old_record.start_findings
        ):
            what = "it has run without its lease since a recovery, so a silent node can't be proven dead"
            fix = "bring the witnesses back; a policy with `lease` then gives the job a new lease"
            warning = Finding(leases.NO_LEASE, Severity.WARNING, what, "too few witnesses answered", fix)
            with dropping(OSError, CwError):  # the report says it too
                new_record = jobs.find(old_record.id)
                if new_record and not new_record.lease:
                    jobs.update(new_record, start_findings=[*new_record.start_findings, warning.to_json()])


def advice(error: CwError, job: str) -> str:
    """Return the advice to show the user when a recovery has failed after it began.

    If it is unknown whether the restore resumed the job, its own advice is not used. That would be to run
    `cw-snapshot stop`, and a stopped job can't be recovered.
    """
    retry_advice = f"`cw-snapshot recover {job}`, with the same options, tries again."
    has_no_other_advice = isinstance(error, RestoreAbortedError) and error.only_needs_another_try
    if error.code == "restore-unsure" or has_no_other_advice:
        return retry_advice
    if error.exit_code is ExitCode.ABORTED:
        return f"{error.fix} {retry_advice}".lstrip()
    return error.fix
