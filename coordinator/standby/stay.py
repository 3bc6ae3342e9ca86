"""`cw-standby --stay`: after the loss of a tree, the job is rolled back in the containers that it still has.
See "Rollbacks" in docs/internals/standby.md.

`recovery.decision` says when the survivors are killed. A tree that has ended by itself, and whose container
has left, ends the job.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.same_step.answers import replay_refusal
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.wire.remote_errors import error_document
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.rollback_marks import rollback_order
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.operations.abort import (
    abort_remote_takes_and_migrations,
    abort_takes_and_migrations,
)
from cw_snapshot.coordinator.recovery.container_rollback import ContainerRollback, ContainerSurvey
from cw_snapshot.coordinator.recovery.decision import Knowledge, Role
from cw_snapshot.coordinator.recovery.driver import Effects, JobChangedError, Party, drive
from cw_snapshot.coordinator.recovery.same_step import has_hook
from cw_snapshot.coordinator.standby import container_lease
from cw_snapshot.coordinator.standby.cached_restore import own_snapshots
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError
from cw_snapshot.coordinator.standby.same_step import StandbyReplay
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.commit import Commit


class NoRollbackError(CwError):
    """Job {job} can't be restored in its existing containers: {why}.

    Fix: start all the job's containers again.
    """

    code = "no-rollback"
    exit_code = ExitCode.REFUSED


def _rollback(caller: StandbyClient, lease: LeaseStatus | None = None) -> ContainerRollback:
    """The cluster file is read each time, because nodes come and go while containers wait."""
    settings, request = caller.settings, caller.request
    assert settings.cluster is not None
    cluster, jobs = Cluster.load(settings.cluster), caller.records.cluster
    owner = caller.container.owner
    return ContainerRollback(caller.job, owner, request.trees, settings, jobs, cluster, lease=lease)


def _why(loss: JobAssessment) -> str:
    if not loss.lost:
        return "another of its containers waits for a rollback"
    ranks = ", ".join(map(str, loss.lost[:8]))
    return f"rank {ranks} is on a node that does not answer" if loss.unproven else f"it has lost rank {ranks}"


def reason_to_stay(caller: StandbyClient, record: JobRecord) -> str:
    """Return why a container stays although its tree has failed or was killed; "" if that is the job's end.

    A dying container closes its connections before its node counts it as gone, so this looks for a moment.
    """
    if (order := rollback_order(record)) is not None:
        return "" if caller.node in order.get("broken", ()) else "it was ended for a recovery"
    if wants_same_step(record.labels) and (why := replay_refusal(caller.settings, caller.job, caller.tree)):
        return f"its replay has failed: {why}"
    begun = runtime.monotonic()
    while True:
        waited = timedelta(seconds=runtime.monotonic() - begun)  # read first: the last look must begin late
        try:
            found = _rollback(caller).survey()
        except CwError as error:
            caller.log(f"the job's other nodes can't be asked: {error.message}")
            return ""
        if caller.node in found.errors and waited < deadlines.GIVE_UP:  # our own agent is slow
            runtime.sleep(deadlines.RETRY.total_seconds())
            continue
        if (loss := found.loss) is None or loss.ended or found.stopped:
            return ""
        if (own := loss.survivors.get(caller.tree)) is None or (own.node, own.standby) != _place(caller):
            return ""  # the job has gone on without this container
        if loss.is_down:
            return _why(loss)
        if waited > deadlines.SILENCE:
            return ""
        runtime.sleep(deadlines.RETRY.total_seconds())


def _place(caller: StandbyClient) -> tuple[str, str]:
    return caller.node, caller.key


@contextmanager
def watch_for_loss(caller: StandbyClient) -> Iterator[None]:
    """While a standby waits, have the job's surviving trees killed once it can be rolled back."""
    over = runtime.new_event()

    def watch() -> None:
        logged, nodes = "", 0
        for looks in itertools.count():
            try:
                rollback = _rollback(caller, container_lease.read(caller))
                nodes = len(rollback.cluster.nodes)
                _look(caller, rollback)
                logged = ""
            except CwError as error:
                if logged != (logged := f"waiting: {error}"):
                    caller.log(logged)
            sharing = caller.request.trees if caller.stayed else 1
            if over.wait(deadlines.loss_poll_seconds(looks, nodes, sharing)):
                return

    runtime.start_thread(watch, name="loss")
    try:
        yield
    finally:
        over.set()


class _StandbySteps(Party, Effects):
    """The steps of one look of a waiting standby."""

    latest: ContainerSurvey
    _newest: Commit

    def __init__(self, caller: StandbyClient, rollback: ContainerRollback, held: ExitStack) -> None:
        self._caller = caller
        self._rollback = rollback
        self._held = held
        self._no_replay = ""

    def survey(self) -> Knowledge:
        caller = self._caller
        survey = self._rollback.survey()
        loss = survey.loss or JobAssessment()  # without a container, nothing is left to roll back
        if caller.stayed and (loss.ended or survey.stopped):
            why = "it was stopped" if survey.stopped else f"rank {loss.ended[0].tree} has ended by itself"
            refusal = NoRollbackError(job=caller.job, why=why)
            caller.standbys.answer(caller.key, {"error": error_document(refusal)})
        if survey.stopped:
            loss = replace(loss, is_over=True, is_stopped=True)
        elif loss.unproven:
            survey = self._rollback.with_proofs(survey)
            loss = survey.loss or loss
        self.latest = survey
        none_runs = not any(tree.runs for tree in survey.seen)
        return Knowledge(survey.job.kind, loss, Role.STANDBY, others_end_survivors=none_runs)

    def give_up(self, known: Knowledge) -> None:
        self._rollback.require_proof(self.latest)

    def settle(self, known: Knowledge) -> None:
        job = self._caller.job
        survey = self.latest
        # The nodes did not answer at one instant: a tree may just have been restored or migrated.
        if self._rollback.is_restoring(survey) or self._rollback.survey(survey.silent).seen != survey.seen:
            raise JobChangedError
        if survey.migrating and not known.others_end_survivors:
            error = NoRollbackError(job=job, why="the outcome of an interrupted migration is not known yet")
            error.fix = f"`cw-snapshot recover {job}` finishes or undoes the migration."
            raise error

    def choose_replacements(self, known: Knowledge) -> None:
        self._rollback.plan(self.latest)

    def choose_snapshot(self, known: Knowledge) -> Knowledge:
        with own_snapshots(self._caller, self.latest.silent) as offered:
            sizes = {len(offer.commit.nodes) for offer in offered.snapshots}
            if offered.outdated or self._rollback.trees not in sizes:
                why = "it has no snapshot within reach"
                raise NoRollbackError(job=self._caller.job, why=why, evidence=offered.notes)
            self._newest = offered.snapshots[0].commit
        return replace(known, needs_rescue=has_hook(self._newest) and bool(known.loss.lost))

    def confirm(self, known: Knowledge) -> Knowledge:
        caller = self._caller
        now = self._rollback.survey()  # the store may have been slow, and a silent node may be back
        if now.loss and now.loss.unproven:
            now = self._rollback.with_proofs(now)
        if (now.seen, now.loss) != (self.latest.seen, known.loss):
            raise JobChangedError
        self.latest = now
        chosen = self._rollback.plan(now)
        if known.needs_rescue:
            rescuer = chosen[min(chosen)]
            if (rescuer.node, rescuer.target.key) != _place(caller):
                return replace(known, others_end_survivors=True)
        trail = audit.action(caller.settings, "recover", job=caller.job, owner=caller.container.owner)
        self._held.enter_context(trail)
        return known

    def rescue(self, known: Knowledge) -> None:
        caller = self._caller
        self._held.enter_context(caller.standbys.rescuing(caller.job))
        caller.log(f"saving the newest state of {caller.job} from its surviving ranks")
        self._no_replay = self._rollback.rescue_survivors(self.latest, self._newest)

    def end_survivors(self, known: Knowledge) -> None:
        job = self._caller.job
        settings = self._caller.settings
        self._caller.log(f"ending the surviving ranks of {job} for a rollback: {_why(known.loss)}")
        self._rollback.end_survivors(self.latest, self._no_replay)
        self._held.close()
        with dropping(CwError):  # they would wait long for the lost tree, or for the store
            abort_takes_and_migrations(settings.state_dir, job, deadlines.HURRIED_ABORT)
            abort_remote_takes_and_migrations(settings, job, deadlines.HURRIED_ABORT)


def _look(caller: StandbyClient, rollback: ContainerRollback) -> None:
    with dropping(JobChangedError), ExitStack() as held:  # the next look sees what it has become
        steps = _StandbySteps(caller, rollback, held)
        drive(caller.job, steps, lambda _: steps)


def gather_for_rollback(
    caller: StandbyClient, lease: LeaseStatus | None
) -> tuple[list[Standby], list[str]] | None:
    """If a rollback is under way, return the standby of each tree, and the silent nodes; otherwise None.

    A new container does not prove a silent node dead here: it may be a migration's destination.

    :raises CwError: the standbys are not all there, a node is not proven dead, or another standby decides.
    """
    rollback = _rollback(caller, lease)
    found = rollback.survey()
    if (loss := found.loss) is None or not any(one.standby for one in loss.survivors.values()):
        return None
    if not loss.is_down:
        return None
    chosen, waiting = rollback.plan(found), {(one.node, one.target.key): one for one in found.waiting}
    for tree, one in loss.survivors.items():
        if not one.runs and (stayed := waiting.get((one.node, one.standby))):
            chosen[tree] = stayed
    faults = [f"rank {tree} does not wait yet" for tree in range(rollback.trees) if tree not in chosen]
    if not faults and (chosen[0].node, chosen[0].target.key) != _place(caller):
        faults = [f"rank 0 goes to another container, on {chosen[0].node}"]
    if faults:
        raise ContainersIncompleteError(job=caller.job, trees=rollback.trees, evidence=faults[:8])
    if files := (loss.order or {}).get("files"):
        caller.request = replace(caller.request, files=FilePolicy(files))
    return [chosen[tree] for tree in range(rollback.trees)], found.silent


def prepare_replay(caller: StandbyClient, commit: Commit, nodes: Sequence[str]) -> StandbyReplay | None:
    """Return the replay that follows the restore of a snapshot in a rollback, if the job has the hook."""
    return StandbyReplay(caller, _rollback(caller), commit.snapshot, nodes) if has_hook(commit) else None


def unused_incarnation(caller: StandbyClient, silent: list[str]) -> int:
    """Return a number above those of the job's trees on all nodes. Rollbacks tell incarnations apart by it,
    and without a shared store the job's record may be on a dead node.
    """
    return _rollback(caller).survey(without=silent).unused
