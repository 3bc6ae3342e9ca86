"""How `cw-snapshot recover` brings back a job in containers: it kills the survivors, and waits until the
standbys have restored the job. They choose the snapshot as at any start, and tree 0's node gets the record.

That return of all trees to a snapshot is a *rollback*, and recovery/container_rollback.py has its calls. The
command's options reach the standbys in a `RollbackOrder`, which is stored with each surviving tree.

The driver calls the steps in the order in which they stand here. Two are only for a job with the same-step
hook (docs/internals/same-step.md): `rescue` saves the survivors' newest state, and in `replay` the restored
job skips forward to that state.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.cluster.spares import require_no_other_job
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.recovery.command.party import RecoverCommand
from cw_snapshot.coordinator.recovery.command.standby_waits import StandbyWaits
from cw_snapshot.coordinator.recovery.container_rollback import ContainerRollback
from cw_snapshot.coordinator.recovery.decision import Knowledge
from cw_snapshot.coordinator.recovery.driver import Effects
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy


class ContainerEffects(Effects):
    """The recovery's steps for a job in containers. `Effects` says what each is for."""

    def __init__(self, command: RecoverCommand) -> None:
        self._command = command
        job = command.latest.job
        self._job = job
        request = command.request
        silent = {*command.cluster.nodes, *command.latest.loss.suspects} - set(command.latest.survey.awake)
        order = RollbackOrder(dead=sorted(silent), broken=[*request.broken], spares=[*request.spares])
        self._ordered_files = request.files
        """None leaves the standbys their own choice."""
        if self._ordered_files:
            order["files"] = self._ordered_files.for_open_files.value
        if request.files is FilePolicy.SET_ASIDE:
            order["sets_aside"] = True
        self._rollback = ContainerRollback(
            job.id, owner_of(job), len(job.nodes), command.settings, command.jobs, command.cluster, order
        )
        self._waits = StandbyWaits(self._rollback)
        self._first_survey = self._rollback.survey(without=order["dead"])
        """What the nodes said of the job's containers before this command changed anything. The waits
        compare with it, to tell the restored job from the old one.
        """
        self._latest_survey = self._first_survey
        """The survivors are rescued and ended by this survey, since more may die while `prepare` waits."""
        self._node_of_tree_0 = ""
        self._why_no_replay = ""
        """Why the rescue has failed; empty if it has not."""
        self._trees: list[TreeRecord] = []
        """The trees of the restored job."""

    def choose_replacements(self, knowledge: Knowledge) -> Knowledge:
        command = self._command
        request = command.request
        if self._rollback.is_restoring(self._first_survey):
            raise BusyError(job=command.job, evidence=["its containers are restoring it"])
        try:
            replacements = self._rollback.plan(self._first_survey)
        except CwError:
            if not request.plan_only:
                # The containers may just have restored the job by themselves. This call then raises
                # JobChangedError in place of the refusal, and the recovery starts over.
                command.confirm(knowledge)
            raise
        named_spares = {standby.node for standby in replacements.values()} & set(request.spares)
        if request.if_idle and named_spares:
            require_no_other_job(command.job, command.cluster, named_spares)
        places = self._first_survey.places(replacements)
        nodes = [node for node, _ in places]
        file_choices = [self._ordered_files or self._first_survey.file_policy()]
        command.drop_refused_snapshots(partial(command.refused_files, places, file_choices))
        self._node_of_tree_0 = nodes[0]
        command.note_trees(chosen=nodes, nodes=nodes)
        command.timer.lap("spares")
        return replace(knowledge, needs_rescue=knowledge.has_hook and bool(replacements))

    def prepare(self, knowledge: Knowledge) -> Knowledge:
        self._command.begin_operation()
        if not knowledge.needs_rescue:
            return knowledge
        new_survey = self._waits.leave_rescue_to_standby(self._first_survey)
        if new_survey is None:
            # A standby has rescued and ended the survivors. So the driver skips the next two steps.
            self._command.timer.lap("rescue")
            return replace(knowledge, others_end_survivors=True)
        self._latest_survey = new_survey
        return replace(knowledge, others_end_survivors=False)

    def rescue(self, knowledge: Knowledge) -> None:
        self._why_no_replay = self._rollback.rescue_survivors(self._latest_survey, self._command.commits[0])
        self._command.timer.lap("rescue")

    def end_survivors(self, knowledge: Knowledge) -> None:
        self._rollback.end_survivors(self._latest_survey, self._why_no_replay)

    def restore(self, knowledge: Knowledge) -> None:
        command = self._command
        command.timer.lap("stop")
        command.phase("restore")
        self._trees = self._waits.await_restore(self._first_survey, self._node_of_tree_0)
        command.timer.time_running()
        command.timer.time_redone(self._job, command.commits[0])
        if not knowledge.has_hook:
            self._finish()

    def replay(self, knowledge: Knowledge) -> None:
        command = self._command
        command.phase("first-step")
        self._trees, replay_report = self._waits.await_replay(self._first_survey, self._trees)
        command.report.same_step = replay_report
        self._finish()
        if replay_report.skipped_steps:
            command.timer.time_replay(replay_report, runtime.time())

    def _finish(self) -> None:
        """Report where the job runs, and drain the nodes that it has left."""
        command = self._command
        nodes = [tree.node for tree in self._trees]
        command.note_trees(chosen=nodes, nodes=nodes)
        command.note_snapshot(self._trees[0].restored_from)
        command.report.recovered = True
        command.report.incarnation = self._trees[0].incarnation
        for node in command.report.lost_nodes:
            if command.request.drain and node not in nodes:
                Membership.of(command.settings).drain(node, command.request.drain)
