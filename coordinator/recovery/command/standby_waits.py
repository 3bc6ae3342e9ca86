"""How `recover` waits for the steps of a rollback that the standbys make (see container_rollback.py)."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import causing_signal, raise_if_interrupted
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import same_step
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion
from cw_snapshot.coordinator.recovery.container_rollback import (
    ContainerRollback,
    ContainerSurvey,
    RollbackFailedError,
)
from cw_snapshot.coordinator.recovery.same_step import (
    RESCUE_LIMIT,
    SameStepReport,
)
from cw_snapshot.errors import CwError


class StandbyWaits:
    def __init__(self, rollback: ContainerRollback) -> None:
        self._rollback = rollback

    def leave_rescue_to_standby(self, before: ContainerSurvey) -> ContainerSurvey | None:
        """Mark the survivors, and wait for a standby to rescue and end them.

        A standby may have begun its rescue already. If we rescued too, one of us would end the survivors too
        early for the other.

        :returns: None once a standby has ended them, or a new survey if no standby is rescuing.

        :raises CwError: the job can't be rolled back any more. The survivors still run.
        """
        assert before.loss is not None
        self._rollback.mark_survivors(before)
        hosts = {tree_record.node for tree_record in before.seen if tree_record.runs}
        patience = deadlines.rescue_begin_seconds(len(self._rollback.cluster.nodes))
        started_at = runtime.monotonic()
        last_active_at = started_at
        while True:
            survey = self._rollback.survey(without=before.silent)
            running = [tree_record.incarnation for tree_record in survey.seen if tree_record.runs]
            if max(running, default=0) > before.loss.incarnation:  # the job is restored already
                return None
            # The survivors have ended only if all their nodes say so.
            if not running and hosts <= set(survey.awake):
                return None
            if survey.rescuing and runtime.monotonic() - started_at < RESCUE_LIMIT.total_seconds():
                last_active_at = runtime.monotonic()
            elif runtime.monotonic() - last_active_at > patience:
                break
            raise_if_interrupted()
            runtime.sleep(deadlines.survey_poll_seconds(len(self._rollback.cluster.nodes)))
        try:
            self._rollback.plan(survey)  # only to raise if the rollback has become impossible
        except CwError as error:
            error.evidence.append("the surviving ranks are marked for a rollback, but were not ended")
            raise
        return survey

    def await_restore(
        self, before: ContainerSurvey, first_node: str, ended: int | None = None
    ) -> list[TreeRecord]:
        """Wait until the job's containers have restored it, and return its new trees in order.

        :param before: the survey from before the survivors were killed.
        :param first_node: the node of tree 0, for the error's advice.
        :param ended: the incarnation that was ended, if not that of `before`.
        :raises RollbackFailedError: a container has given up, or no restore has been seen for too long.
        """
        assert before.loss is not None
        ended = before.loss.incarnation if ended is None else ended
        deadline = runtime.monotonic() + deadlines.ROLLBACK.total_seconds()
        skipped_nodes = before.silent
        while runtime.monotonic() < deadline:
            survey = self._rollback.survey(without=skipped_nodes)
            new_trees = {
                tree_record.tree: tree_record
                for tree_record in survey.seen
                if tree_record.incarnation > ended
            }
            runs_in_part = len(new_trees) < self._rollback.trees and any(
                tree.runs for tree in new_trees.values()
            )
            if self._rollback.is_restoring(survey):
                deadline = runtime.monotonic() + deadlines.ROLLBACK.total_seconds()
            elif (
                len(new_trees) == self._rollback.trees
                and survey.seen == self._rollback.survey(without=skipped_nodes).seen
            ):
                # No restore is under way, and a second survey shows that the trees have not changed since the
                # first.
                return [new_trees[tree] for tree in range(self._rollback.trees)]
            elif skipped_nodes and runs_in_part:
                # A silent node may have returned, and its container have got the missing tree.
                skipped_nodes = []
            elif survey.loss is None and not survey.errors:
                # No container is left, and no node that might still have one has failed to answer.
                break
            runtime.sleep(deadlines.survey_poll_seconds(len(self._rollback.cluster.nodes)))
        raise RollbackFailedError(job=self._rollback.job, node=first_node)

    def await_replay(
        self, before: ContainerSurvey, trees: list[TreeRecord]
    ) -> tuple[list[TreeRecord], SameStepReport]:
        """Wait for the outcome of the replay that tree 0's standby leads. Return it with the job's trees,
        which are new ones if the replay has ended in another rollback.

        :raises CwError: tree 0's node has not answered for too long.
        """
        last_answer_at = runtime.monotonic()
        while True:
            node = trees[0].node
            try:
                with self._rollback.cluster.connect([node]) as clients:
                    outcome = clients[node].ask(same_step.OUTCOME, JobQuestion(job=self._rollback.job))
                report = outcome["report"]
                last_answer_at = runtime.monotonic()
            except CwError as error:
                silent_for = runtime.monotonic() - last_answer_at
                if causing_signal(error) or silent_for > deadlines.ROLLBACK.total_seconds():
                    error.evidence.append(
                        "the job was restored, and the outcome of its same-step replay is not known"
                    )
                    raise
                report = None
            if report is None:
                raise_if_interrupted()
                runtime.sleep(deadlines.RETRY.total_seconds())
                continue
            # Survey without our own order, so that `loss.order` shows only the marks of a new rollback.
            loss = replace(self._rollback, declared=None).survey(without=before.silent).loss
            is_rolled_back_again = loss is not None and (
                loss.incarnation != trees[0].incarnation or loss.order is not None
            )
            if not is_rolled_back_again:
                return trees, SameStepReport(**report)
            trees = self.await_restore(before, node, ended=trees[0].incarnation)
