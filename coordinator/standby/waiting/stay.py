"""`cw-standby --stay`: after the loss of a tree, the job is rolled back in the containers that it still has.
See "Rollbacks" in docs/internals/standby.md.

A rollback has three stages:

1. A tree fails or is killed. `reason_to_stay` decides whether its container stays, to wait for a new tree.
   A tree that has ended by itself, and whose container has left, ends the job.
2. Each waiting standby runs `watch_for_loss`. Once silent nodes are proven dead, and there are a snapshot and
   a container for each lost tree, the surviving trees are killed. Each is marked with an order, which makes
   its container stay too. If the job has the same-step hook, their newest state is first saved ("rescued").
3. The standby of tree 0 finds all standbys with `gather_for_rollback`, and then restores the job.

A survey asks all nodes for the job's containers. Usually one standby surveys, and the others get its
`LossSummary` from an agent, the arbiter (`shared_survey.py`). `is_own` says that this standby has surveyed.
A standby's `place` identifies it in the cluster.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.cluster.shared_survey import SharedSurvey
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.same_step.answers import replay_refusal
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.surveys import LossSummary
from cw_snapshot.coordinator.protocol.messages.topics import ContainerTreesAnswer
from cw_snapshot.coordinator.protocol.wire.remote_errors import error_document
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.rollback_marks import rollback_order
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.recovery.container_rollback import (
    ContainerRollback,
    ContainerSurvey,
    choose_replacements,
)
from cw_snapshot.coordinator.recovery.driver import JobChangedError, drive
from cw_snapshot.coordinator.recovery.same_step import has_hook
from cw_snapshot.coordinator.standby import container_lease
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.peers import (
    can_skip_survey,
    cluster_of,
    container_answers,
    has_large_job,
    wake,
)
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError
from cw_snapshot.coordinator.standby.waiting.recovery_steps import (
    RANKS_SHOWN,
    NoRollbackError,
    StandbyRecoverySteps,
    is_changing,
    why_down,
)
from cw_snapshot.coordinator.standby.waiting.same_step import StandbyReplay
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder

_LATE_TREES_POLLED = 16
"""How many of the standbys that don't wait yet are polled. Once these wait, nearly all do."""
_LEAVES = ""
"""In place of a reason to stay: the container ends with its tree."""


def _rollback(caller: StandbyClient, lease: LeaseStatus | None = None) -> ContainerRollback:
    owner = caller.container.owner
    trees = caller.request.trees
    jobs = caller.records.cluster
    return ContainerRollback(caller.job, owner, trees, caller.settings, jobs, cluster_of(caller), lease=lease)


def _summary_of(survey: ContainerSurvey, obstacle: str = "") -> LossSummary:
    loss = survey.loss or JobAssessment()
    why_ended = f"rank {loss.ended[0].tree} has ended by itself" if loss.ended else ""
    standbys = {f"{tree.node}/{tree.standby}" for tree in survey.seen if tree.standby}
    surviving = {f"{tree.node}/{tree.standby}" for tree in loss.survivors.values()}
    chosen = choose_replacements(loss, survey.waiting)
    return LossSummary(
        why_over="it was stopped" if survey.stopped else why_ended,
        why_down=why_down(loss) if loss.is_down else "",
        obstacle=obstacle,
        unheard=survey.silent,
        left_behind=sorted(standbys - surviving),
        first_replacement=chosen[min(chosen)].place if chosen else "",
    )


def _loss_survey(caller: StandbyClient) -> SharedSurvey[LossSummary]:
    # Only a standby with --lease takes the lease's end as proof.
    return SharedSurvey(caller, LossSummary, bool(caller.request.lease))


def reason_to_stay(caller: StandbyClient, record: JobRecord) -> str:
    """Return why a container stays although its tree has failed or was killed; "" if that is the job's end.

    A dying container closes its connections before its node counts it as gone, so this looks for a moment.
    """
    shared = _loss_survey(caller)
    ended_at = shared.began
    while True:
        order = rollback_order(record)
        if order is not None:
            return _LEAVES if caller.node in order.get("broken", ()) else "it was ended for a recovery"
        refusal = wants_same_step(record.labels) and replay_refusal(caller.settings, caller.job, caller.tree)
        if refusal:
            return f"its replay has failed: {refusal}"

        pause = (deadlines.RETRY + deadlines.arbiter_round(caller.request.trees)).total_seconds()
        try:
            summary = shared.look(cluster_of(caller), lambda: _summary_of(_rollback(caller).survey()), pause)
        except CwError as error:
            caller.log(f"the job's other nodes can't be asked: {error.message}")
            return _LEAVES
        waited = timedelta(seconds=shared.began - ended_at)
        reason = _reason_in(summary, caller, waited, is_own=shared.is_surveyor) if summary else None
        if reason is not None:
            return reason
        runtime.sleep(pause)


def _reason_in(summary: LossSummary, caller: StandbyClient, waited: timedelta, *, is_own: bool) -> str | None:
    """Return what :func:`reason_to_stay` does, or None if only a later survey can tell.

    :param waited: the time from the tree's end to the survey's beginning.
    """
    if summary["why_over"] or caller.place in summary["left_behind"]:
        return _LEAVES
    if caller.node in summary["unheard"]:
        if waited < deadlines.GIVE_UP:  # our own agent may be slow, and its silence looks like a loss
            return None
        # If another standby has surveyed, this node is cut off from it, as the tree may have been.
        return _LEAVES if is_own else summary["why_down"]
    if summary["why_down"]:
        return summary["why_down"]
    return _LEAVES if waited > deadlines.SILENCE else None


@contextmanager
def watch_for_loss(caller: StandbyClient, look_now: runtime.Event) -> Iterator[None]:
    """While a standby waits, have the job's surviving trees killed once it can be rolled back.

    A new container's standby wakes the surveyor, and that wakes the standby of tree 0 once all wait. The
    survivors wake nobody, or one node would get a call from each (P12). A large job does without: its
    surveyor would never rest while thousands arrive.

    :param look_now: ends a pause.
    """
    stop = runtime.new_event()

    def watch() -> None:
        shared = _loss_survey(caller)
        logged_obstacle = ""
        pause = deadlines.loss_poll_seconds(0, caller.request.trees)
        # Thousands of trees may have been ended at once. If all their standbys asked the arbiter now, the
        # restore would have to wait. So they pause first.
        starts_with_pause = has_large_job(caller) and _was_ended_by_order(caller)
        if starts_with_pause and stop.wait(pause):
            return
        is_woken = not has_large_job(caller)
        for looks in itertools.count():
            try:
                cluster = cluster_of(caller)
                pause = deadlines.loss_poll_seconds(looks, len(cluster.nodes))
                summary = None
                if not can_skip_survey(caller, cluster):
                    survey = partial(_survey_and_act, caller, wakes_first=is_woken)
                    summary = shared.look(cluster, survey, pause)
                is_newcomer = looks == 0 and not caller.stayed
                if is_newcomer and is_woken and not shared.is_surveyor:
                    wake(caller, shared.surveyor)
                obstacle = logged_obstacle
                if summary:
                    obstacle = _follow(caller, summary, is_own=shared.is_surveyor)
            except CwError as error:
                obstacle = str(error)
            if obstacle and obstacle != logged_obstacle:
                caller.log(f"waiting: {obstacle}")
            logged_obstacle = obstacle
            is_woken = look_now.wait(pause)
            look_now.clear()
            if stop.is_set():
                return

    runtime.start_thread(watch, name="loss")
    try:
        yield
    finally:
        stop.set()
        look_now.set()


def _was_ended_by_order(caller: StandbyClient) -> bool:
    """Return whether this standby's tree was killed for a rollback.

    A tree that has failed by itself has an empty order. The survivors are then still to be ended.
    """
    with dropping(CwError):
        return bool(caller.stayed and rollback_order(caller.stayed.record))
    return False


def _follow(caller: StandbyClient, summary: LossSummary, *, is_own: bool) -> str:
    """Do a waiting standby's part after a survey, and return what holds up the rollback, or ""."""
    caller.is_first_replacement = summary["first_replacement"] == caller.place
    if caller.is_first_replacement and not is_own:
        # Only this standby may rescue. It may also reach a node or a store that the surveyor can't.
        summary = _survey_and_act(caller)
    # A pod that our webhook has wrapped (`request.run`) also stays after its job was saved and stopped. Our
    # driver on its node ends that wait, not we.
    waits_in_vain = caller.stayed and summary["why_over"]
    if waits_in_vain and not caller.request.run:
        refusal = NoRollbackError(job=caller.job, why=summary["why_over"])
        caller.standbys.answer(caller.key, {"error": error_document(refusal)})
    return summary["obstacle"]


def _survey_and_act(caller: StandbyClient, *, wakes_first: bool = False) -> LossSummary:
    """Ask all nodes, and end the job's survivors if it can be rolled back.

    :param wakes_first: wake the standby of tree 0 if there is a standby for each tree.
    """
    held = ExitStack()
    steps = StandbyRecoverySteps(caller, _rollback(caller, container_lease.read(caller)), held)
    waiting = steps.latest.waiting
    first = next((standby for standby in waiting if standby.tree == 0), None)
    if wakes_first and first and len(waiting) >= caller.request.trees:
        wake(caller, first.place)
    try:
        with dropping(JobChangedError), held:  # the next look sees what it has become
            drive(caller.job, steps, lambda _: steps)
    except CwError as error:
        return _summary_of(steps.latest, obstacle=str(error))
    return _summary_of(steps.latest)


def gather_for_rollback(
    caller: StandbyClient, lease: LeaseStatus | None
) -> tuple[list[Standby], ContainerSurvey] | None:
    """If a rollback is under way, return the standby of each tree, and the survey; otherwise None.

    A new container does not prove a silent node dead here: it may be a migration's destination.

    This updates `caller.late_trees`, and `caller.request` if the rollback's order replaces --files.

    :raises CwError: the standbys are not all there, a node is not proven dead, or another standby decides.
    """
    rollback = _rollback(caller, lease)
    survey = rollback.survey()
    loss = survey.loss
    if loss is None or not any(survivor.standby for survivor in loss.survivors.values()):
        return None
    if not loss.is_down:
        return None

    chosen = rollback.plan(survey)
    waiting = {(standby.node, standby.target.key): standby for standby in survey.waiting}
    for tree, survivor in loss.survivors.items():
        stayed = waiting.get((survivor.node, survivor.standby))
        if stayed and not survivor.runs:
            chosen[tree] = stayed

    faults = [f"rank {tree} does not wait yet" for tree in range(rollback.trees) if tree not in chosen]
    _note_late_trees(caller, loss, chosen)
    if not faults and chosen[0].place != caller.place:
        faults = [f"rank 0 goes to another container, on {chosen[0].node}"]
    # The lease may be that of a rival's restore. To fence it would kill the job that the rival brings back.
    will_fence = lease is not None and not faults
    if will_fence and is_changing(rollback, survey):
        faults = ["another container is restoring the job"]
    if faults:
        raise ContainersIncompleteError(job=caller.job, trees=rollback.trees, evidence=faults[:RANKS_SHOWN])

    if loss.order and loss.order.get("files"):
        caller.request = replace(caller.request, files=_file_policy(loss.order))
    return [chosen[tree] for tree in range(rollback.trees)], survey


def _note_late_trees(caller: StandbyClient, loss: JobAssessment, waiting: Mapping[int, Standby]) -> None:
    if has_large_job(caller):
        # Trees are ended in the order of their nodes, so the last are likely to be the latest.
        late = [tree for number, tree in loss.survivors.items() if number not in waiting]
        caller.late_trees = late[-_LATE_TREES_POLLED:]


def require_late_standbys(caller: StandbyClient) -> None:
    """Ask only the nodes that have held up the last attempt. While one still does, a survey is in vain.

    :raises ContainersIncompleteError: a standby does not wait yet.
    """
    answers = container_answers(caller.job, cluster_of(caller), [tree.node for tree in caller.late_trees])
    answered_trees = [tree for tree in caller.late_trees if tree.node in answers]
    caller.late_trees = [tree for tree in answered_trees if _is_still_late(tree, answers[tree.node])]
    if caller.late_trees:
        faults = [f"rank {tree.tree} does not wait yet" for tree in caller.late_trees]
        raise ContainersIncompleteError(
            job=caller.job, trees=caller.request.trees, evidence=faults[:RANKS_SHOWN]
        )


def _is_still_late(tree: TreeRecord, answer: ContainerTreesAnswer) -> bool:
    if any(Standby.from_json(entry).target.key == tree.standby for entry in answer["waiting"]):
        return False
    # A new order may declare its node broken, and the rollback then goes on without it.
    before = (tree.standby, tree.incarnation, tree.order)
    return any(
        (current["standby"], current["incarnation"], current["order"]) == before
        for current in answer["trees"]
    )


def _file_policy(order: RollbackOrder) -> FilePolicy:
    """An order is stored with `rewind` and a flag in place of `set-aside`."""
    files = FilePolicy(order["files"])
    return FilePolicy.SET_ASIDE if files is FilePolicy.REWIND and order.get("sets_aside") else files


def prepare_replay(caller: StandbyClient, commit: Commit, nodes: Sequence[str]) -> StandbyReplay | None:
    """Return the replay that follows the restore of a snapshot in a rollback, if the job has the hook."""
    return StandbyReplay(caller, _rollback(caller), commit.snapshot, nodes) if has_hook(commit) else None


def unused_incarnation(caller: StandbyClient, silent: list[str]) -> int:
    """Return a number above those of the job's trees on all nodes. Rollbacks tell incarnations apart by it,
    and without a shared store the job's record may be on a dead node.
    """
    return _rollback(caller).survey(without=silent).unused
