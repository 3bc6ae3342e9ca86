"""The steps of `cw-snapshot recover` that are the same for every kind of job, and its report.

A *party* is whoever leads a recovery: this command, or a standby. recovery/driver.py calls its steps, and
passes the `Knowledge` from one to the next. A step that returns None has learnt nothing new. The order is:

1. `survey` asks all nodes about the job. Those that answer are `awake`, and their trees are `seen`.
2. `ask_again` repeats that until each *suspect*, a silent node that may run the job, is proven dead.
3. `settle` ends the job's other operations.
4. `choose_snapshot` fills `commits`.
5. `confirm` asks the nodes once more, just before the surviving trees are killed.

The other steps are in processes.py and containers.py, which use this object's state and helpers. One pass
through all steps is a *try*. The command makes another if the job changes meanwhile.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.cluster.fencing import fence_nodes
from cw_snapshot.coordinator.cluster.interrupted_migration import settle
from cw_snapshot.coordinator.cluster.loss.node_survey import survey_nodes
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, stale_trees
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth, witnesses_of
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import interruptible
from cw_snapshot.coordinator.operations.files.precheck import SURVIVORS_UNTOUCHED, ask_twice, refused_files
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.operations.abort import (
    abort_remote_takes_and_migrations,
    abort_takes_and_migrations,
)
from cw_snapshot.coordinator.records.operations.recording import Operation, operation
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.recovery.decision import Knowledge, Role
from cw_snapshot.coordinator.recovery.driver import JobChangedError, Party
from cw_snapshot.coordinator.recovery.failure_detector import FailureDetector, NodeLossReport
from cw_snapshot.coordinator.recovery.reports import RecoverReport, RecoveryTimer
from cw_snapshot.coordinator.recovery.same_step import has_hook
from cw_snapshot.coordinator.recovery.snapshot_choice import choose_snapshots, offered_snapshots
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.snapshot.files.restore.comparison import FilesDifferError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import OperationDetails


@dataclass(frozen=True, slots=True)
class RecoverRequest:
    """The options of `cw-snapshot recover`."""

    job: str
    spares: Sequence[str]
    assume_dead: Sequence[str]
    broken: Sequence[str]
    drain: str | None
    wait: timedelta
    files: FilePolicy | None
    step_pattern: re.Pattern[str]
    plan_only: bool
    if_idle: bool = False
    outage: tuple[str, float] | None = None
    """A policy's note that the job is down: the incarnation's `started`, and since when."""


def _was_taken_to_stop(job: ClusterJob, commit: Commit) -> bool:
    """Return whether a snapshot is that of a `take --stop`, which has then killed the trees on purpose."""
    if job.leaving:  # an earlier try of a recovery has killed them
        return False
    is_of_this_incarnation = commit.snapshot != job.restored_from and commit.incarnation == job.incarnation
    return is_of_this_incarnation and summary_of(commit).get("stops_job", False)


class RecoverCommand(Party):
    """One run of `cw-snapshot recover`, and what its steps have found."""

    latest: NodeLossReport
    """The result of the latest survey of the nodes."""
    offered: RecoverySources
    """The snapshots that the caches and the repository have."""
    commits: list[Commit]
    """The snapshots to try, newest first."""
    running: list[TreeRecord]
    """The trees that the nodes have confirmed to run."""

    def __init__(
        self, request: RecoverRequest, settings: Settings, cluster: Cluster, log: Callable[[str], None]
    ) -> None:
        self.request = request
        self.settings = settings
        self.cluster = cluster
        self.job = request.job
        self.store = JobRecords.of(settings)
        self.jobs = self.store.cluster
        self.first_record = self.jobs.find(self.job)
        """The job's record as it was when the command began."""
        self.timer = RecoveryTimer(RecoverReport(self.job), cluster, request.step_pattern)
        self.held = ExitStack()
        """Keeps the caches open and the spares reserved, until one try ends."""
        self.recording = ExitStack()
        """Keeps the operation's record open over all tries."""
        self.refusals: list[str] = []
        """The scheduler's errors about releasing or draining nodes. They outlast a try."""
        self.lost_job: ClusterJob | None = None
        """The incarnation whose recovery has begun."""
        self.waited: float | None = None
        """For how many seconds a policy had seen the job down by then."""
        self._operation: Operation | None = None
        self._placement_notes: list[str] = []
        self._log = log
        self._last_waiting_line = ""
        limit = timedelta() if request.plan_only else request.wait
        self._detector = FailureDetector(
            self.job, self.jobs, cluster, settings, request.assume_dead, request.broken, limit
        )

    @property
    def report(self) -> RecoverReport:
        return self.timer.report

    # -- steps --------------------------------------------------------------------------

    def survey(self) -> Knowledge:
        return self._adopt_survey(self._detector.survey())

    def ask_again(self, knowledge: Knowledge) -> Knowledge:
        line = self._detector.waiting_line(self.latest)
        if line != self._last_waiting_line:
            self._log(line)
        self._last_waiting_line = line
        return self._adopt_survey(self._detector.survey_again(self.latest))

    def _adopt_survey(self, latest: NodeLossReport) -> Knowledge:
        self.latest = latest
        return replace(latest.knowledge, role=Role.PLAN if self.request.plan_only else Role.COMMAND)

    def give_up(self, knowledge: Knowledge) -> None:
        raise self._detector.refusal(self.latest)

    def record_stop(self, knowledge: Knowledge) -> Knowledge:
        """Record the job as stopped: `take --stop` has killed it, and could not record that itself."""
        if not self.request.plan_only:
            self.jobs.mark_stop_requested(self.latest.job)
        self.timer.report = RecoverReport(self.job)
        return self._adopt_survey(
            replace(self.latest, loss=replace(knowledge.loss, is_over=True, is_stopped=True))
        )

    def settle(self, knowledge: Knowledge) -> Knowledge | None:
        """Abort the job's takes and migrations, and complete or undo a migration that was interrupted.

        :returns: a new survey, or None if the last one still holds.
        :raises BusyError: the job is being started or restored.
        """
        latest = self.latest
        # A record with `awaits_lease` counts as proof that no tree runs on the silent nodes. Its restore may
        # have got the lease since the survey, so in that case we compare with the record that the survey saw.
        record_before = latest.job if latest.job.awaits_lease else self.jobs.find(self.job)
        self.abort_operations()
        with self.jobs.lock(self.job):
            migration = self.jobs.open_migration(self.job)
            is_undecided = migration is not None and not migration.verdict
            # A node that is `dead_by_lease` may still run until its lease has ended, so it can't be assumed
            # dead yet.
            can_settle = is_undecided and not knowledge.loss.dead_by_lease
            if migration and can_settle:
                awake_cluster = self.cluster.only(latest.survey.awake)
                settle(self.jobs, migration, awake_cluster, assume_dead=knowledge.loss.proofs)
                self.report.notes.append(f"settled the interrupted migration {migration.operation}")
            elif knowledge.loss.suspects and self.jobs.find(self.job) == record_before:
                return None
        # Only one side of a migration may have died, or a restore may just have finished.
        return self.survey()

    def abort_operations(self) -> None:
        """Abort the job's takes and migrations, which would wait a long time for the dead nodes."""
        self.jobs.confirm(self.job)  # if we have lost our hold, the operations may be our successor's
        aborted_operations = abort_takes_and_migrations(
            self.settings.state_dir, self.job, deadlines.HURRIED_ABORT
        )
        aborted_operations += abort_remote_takes_and_migrations(
            self.settings, self.job, deadlines.HURRIED_ABORT
        )
        self.report.notes += [f"aborted {name}" for name in aborted_operations]

    def choose_snapshot(self, knowledge: Knowledge) -> Knowledge:
        job = self.latest.job
        self._report_loss()
        self.offered = self.held.enter_context(offered_snapshots(self.latest, self.settings, self.cluster))
        self.report.notes += self.offered.notes
        self.commits = choose_snapshots(job, self.offered, self.settings, self.report)
        newest = self.commits[0]
        self.note_snapshot(newest.snapshot)
        self.timer.time_death(self.latest)
        self.timer.lap("choice")

        stopping = _was_taken_to_stop(job, newest)
        # With the same-step hook, the survivors' newest state is saved (rescued) before they are killed.
        hook = has_hook(newest) if job.in_containers else wants_same_step(job.labels)
        return replace(knowledge, stopping=stopping, has_hook=hook, needs_rescue=hook)

    def refused_files(
        self, places: Sequence[tuple[str, int]], choices: Sequence[FilePolicy], commit: Commit
    ) -> list[str]:
        repository = self.offered.repository
        return refused_files(commit, repository, self.cluster, places, choices, self.settings)

    def drop_refused_snapshots(self, refused_files_of: Callable[[Commit], list[str]]) -> None:
        """Drop the newest snapshots until one fits the job's files as they are now.

        :raises FilesDifferError: none is left. The survivors may hold the only good state of the job.
        :raises FilesChangedError: the job can't go back to any.
        """
        if not (self.latest.loss.survivors or self.request.plan_only):
            return
        refused_by_snapshot = []
        for number, commit in enumerate(self.commits):
            refused = ask_twice(partial(refused_files_of, commit))
            if not refused:
                self.commits = self.commits[number:]
                self.note_snapshot(commit.snapshot)
                return
            refused_by_snapshot.append(refused)
            self.report.notes.append(f"the newer {commit.snapshot} can't be restored: {refused[0]}")

        refused_in_newest = refused_by_snapshot[0]
        evidence = list(refused_in_newest)
        for commit, refused in zip(self.commits[1:], refused_by_snapshot[1:], strict=True):
            evidence.append(f"nor can {commit.snapshot} be restored: {refused[0]}")
        evidence.append(SURVIVORS_UNTOUCHED)
        raise FilesDifferError(count=len(refused_in_newest), evidence=evidence)

    @property
    def ended_by(self) -> float | None:
        """A time by which the lost incarnation had ended; None if a tree may have run until now."""
        lease = self.latest.lease
        if self.running or not lease:
            return None
        if len(lease.silent_for) < len(self.latest.job.nodes):  # the lease says nothing about some tree
            return None
        last_renewal = self.latest.at - min(lease.silent_for.values())
        return min(runtime.time(), last_renewal + lease.term.total_seconds())

    def confirm(self, knowledge: Knowledge) -> None:
        """Ask the nodes again which trees run. Waiting for the store or the scheduler may have taken minutes.

        :raises JobChangedError: another command has started a tree meanwhile. It must not be killed.
        """
        earlier_survey = self.latest.survey
        new_survey = survey_nodes(self.job, self.cluster, earlier_survey.awake)
        new_trees = {tree.identity for tree in new_survey.seen} - {
            tree.identity for tree in earlier_survey.seen
        }
        if new_trees:
            raise JobChangedError
        on_silent_nodes = [tree for tree in earlier_survey.seen if tree.node not in new_survey.awake]
        self.running = [tree for tree in (*new_survey.seen, *on_silent_nodes) if tree.runs]

    def kill(self, trees: Sequence[TreeRecord]) -> None:
        """Kill these trees at once. Their nodes must answer."""
        nodes = [tree.node for tree in trees]
        no_grace = timedelta()
        epoch = fence_nodes(self.jobs, self.job, self.cluster, nodes)
        with self.cluster.connect(nodes) as clients:
            kill_calls = {
                tree: clients[tree.node].end_call(self.job, tree.tree, no_grace, tree.incarnation, epoch)
                for tree in trees
            }
            answers_of(ask_all(kill_calls))

    # -- the operation's record, and the report -----------------------------------------

    def begin_operation(self) -> None:
        """Record the recovery as an operation, from now to the job's first step. Refusals leave no record: a
        policy repeats them every few seconds.
        """
        if not self._operation:  # it exists already if a same-step replay was given up
            self._open_record(self.latest.job)
        self.phase("stop")

    def _open_record(self, job: ClusterJob) -> None:
        self.lost_job = job
        details: OperationDetails = {"owner": owner_of(job), "snapshot": self.commits[0].snapshot}
        details["lost_nodes"] = self.report.lost_nodes
        if self.request.outage:
            incarnation_started, down_since = self.request.outage
            if incarnation_started == job.started:
                self.waited = round(max(0.0, runtime.time() - down_since), 1)
                details["waited_seconds"] = self.waited
        self.recording.enter_context(interruptible())
        record = self.recording.enter_context(
            operation(self.settings, "recover", job.id, details, nodes=job.nodes)
        )
        self._operation = record
        self.report.operation = record.id
        self.recording.callback(lambda: record.result.update(asdict(self.report)))

    def phase(self, name: str) -> None:
        if self._operation:
            self._operation.phase(name)

    def level_of(self, snapshot: str | None) -> str:
        """Return whether a snapshot is durable or only in the caches, as the report's `level` says it."""
        levels = (offer.level for offer in self.offered.snapshots if offer.commit.snapshot == snapshot)
        return next(levels, "durable")

    def note_snapshot(self, snapshot: str) -> None:
        self.report.snapshot = snapshot
        self.report.level = self.level_of(snapshot)

    def note_trees(self, chosen: Sequence[str], nodes: Sequence[str]) -> None:
        """Report each tree's new node, with a note for each survivor that changes its node.

        :param chosen: the node on which each tree is restored.
        :param nodes: the node that each would have if only the lost nodes were replaced.
        """
        old_nodes = self.latest.job.nodes
        self.report.trees = [
            {"tree": tree, "from": old_nodes[tree], "to": node} for tree, node in enumerate(chosen)
        ]
        # A later try may choose other nodes, so its notes replace those of the try before.
        other_notes = [note for note in self.report.notes if note not in self._placement_notes]
        self._placement_notes = [
            f"tree {tree} returns to {node}, because the job still uses that node's address for this tree"
            for tree, node in enumerate(chosen)
            if nodes[tree] == old_nodes[tree] and node != old_nodes[tree]
        ]
        self.report.notes[:] = other_notes + self._placement_notes

    def _report_end_of_survey(self) -> None:
        """Report the time spent waiting for proof of death, and the `--broken` nodes that the job lacks."""
        if not self.request.plan_only:
            self.timer.lap("proof")
        foreign_nodes = [node for node in self.request.broken if node not in self.latest.job.nodes]
        self.report.notes += [f"{node} is no node of the job" for node in foreign_nodes]

    def _report_loss(self) -> None:
        latest = self.latest
        report = self.report
        self._report_end_of_survey()
        report.causes = latest.causes
        # An `unfinished` node is healthy: only an earlier restore or migration did not finish there.
        report.lost_nodes = [node for node, cause in latest.causes.items() if cause != "unfinished"]
        report.proofs = latest.reported_proofs
        witnesses = WitnessHealth.of(witnesses_of(latest.job, self.cluster), latest.survey.awake)
        if latest.job.lease and witnesses.margin < 0:  # no majority of the witnesses is left
            report.notes.append(
                f"the job's lease was not renewed, which also kills the ranks on healthy nodes: {witnesses}"
            )

    def finish_without_loss(self) -> None:
        """Report why the job needs no recovery, and kill what is left of its earlier incarnations."""
        job = self.latest.job
        loss = self.latest.loss
        report = self.report
        self._report_end_of_survey()
        if loss.is_stopped:
            report.state = "stopped"
        elif loss.exit_codes:
            report.state = "failed"
            report.exit_codes = loss.exit_codes
        else:
            report.state = "finished" if loss.is_over else "running"

        stale = stale_trees(job, self.latest.survey.seen)
        fate = "still runs" if self.request.plan_only else "still ran, and was killed"
        report.notes += [
            f"{tree.node}: tree {tree.tree} of incarnation {tree.incarnation} {fate}" for tree in stale
        ]
        if not self.request.plan_only:
            self.kill(stale)

        record = self.jobs.find(job.id)
        if record and job.incarnation > record.incarnation:
            where = f"incarnation {job.incarnation} on {nodes_text(job.nodes)}"
            report.notes.append(
                f"another machine has restored the job as {where}: take and migrate it from there"
            )
        if loss.exit_codes and loss.survivors:
            surviving_nodes = nodes_text([tree.node for tree in loss.survivors.values()])
            fix = f"`cw-snapshot stop {job.id}`, then restore it"
            report.notes.append(
                f"a part of the job has failed, and the rest still runs on {surviving_nodes}: {fix}"
            )
