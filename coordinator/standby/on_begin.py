"""Handles a standby's `begin` request, sent when its container starts: restore the job from a snapshot, or
let it start from the beginning.

If the job has several containers, the standby of tree 0 decides which. Each other standby waits until its
tree is restored or it is told to start. Meanwhile a migration may bring any of them its tree.

The deciding standby repeats these steps until the job runs (docs/internals/standby.md):

1. `gathering.py` finds a waiting standby for each tree, and checks that the job runs nowhere else. A
   spare, whose --node-rank is beyond the job's trees, may stand in for a lost container, even for tree 0's.
2. `resume_or_start.py` restores the newest snapshot that works, or else starts the command.
"""

from __future__ import annotations

import itertools
import os
import select
import signal
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError, error_document
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.node_lines import error_text
from cw_snapshot.coordinator.standby.admission import admit
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.first_start import start_command
from cw_snapshot.coordinator.standby.gathering import StandbyGatherer
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError
from cw_snapshot.coordinator.standby.resume_or_start import resume_or_start, send_decision
from cw_snapshot.coordinator.standby.unchanged.run_notes import note_other_version
from cw_snapshot.coordinator.standby.waiting.arrival import ArrivalWatch
from cw_snapshot.errors import CwError
from cw_snapshot.errors.handling import Retry
from cw_snapshot.errors.versions import VersionDiffersError
from cw_snapshot.snapshot.network.translation import remembered


def handle_begin(caller: StandbyClient) -> None:
    """Restore or start the standby's job, and return once it runs.

    :raises CwError: the job could be neither restored nor started.
    """
    deadline = runtime.monotonic() + caller.request.wait.total_seconds()
    runtime.start_thread(_interrupt_on_hangup, caller, name="interrupt on hangup")
    _admit_patiently(caller, deadline)
    caller.standbys.pop_answer(caller.key)  # discard a decision that a dead handler has left unread
    if caller.request.spare:
        wait = _wait_as_spare
    elif caller.tree == 0:
        wait = _coordinate
    else:
        wait = _wait_for_decision

    arrival = ArrivalWatch(caller)
    with caller.standbys.announced(caller.standby), ExitStack() as watching:
        if caller.request.stay:
            # gRPC is slow to import.
            from cw_snapshot.coordinator.standby.waiting.stay import watch_for_loss

            caller.standbys.mark_staying(caller.key, caller.request.trees)
            watching.enter_context(watch_for_loss(caller, arrival.look_now))
        if caller.stayed:
            arrival.expect()  # so that the standby survives an interrupted restore
            remembered.forget(caller.peer.pid)  # the next tree would inherit the addresses of the last
        wait(caller, arrival, deadline)
    caller.afterwards()  # leads the same-step replay, if `resume_or_start` has prepared one


def _admit_patiently(caller: StandbyClient, deadline: float) -> None:
    """Wait for the cluster's store if it is away. A refusal would count as a failure of the job."""
    for tries in itertools.count():
        try:
            admit(caller)
            return
        except ClusterStoreUnreachableError as error:
            if runtime.monotonic() > deadline:
                raise
            if tries == 0:
                caller.log(f"waiting: {error_text(error)}")
        runtime.sleep(deadlines.SILENCE.total_seconds())


def _interrupt_on_hangup(caller: StandbyClient) -> None:
    """Send this process SIGTERM when the standby hangs up, to interrupt a restore that nobody waits for."""
    watch = select.poll()
    watch.register(caller.connection, select.POLLRDHUP)
    watch.poll()
    os.kill(os.getpid(), signal.SIGTERM)


def _wait_for_decision(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """Wait until this tree is restored or migrated here, or tree 0's standby says to start the command."""
    caller.log(
        f"waiting for the other containers of {caller.job}; if the job already runs, waiting to take "
        "over this rank"
    )
    while True:
        answer = caller.standbys.pop_answer(caller.key)
        if answer is not None:
            break
        is_overdue = runtime.monotonic() > deadline and not caller.is_busy()
        if arrival.wait(deadlines.POLL.total_seconds()):
            return
        if is_overdue:
            why = [
                "rank 0's container has not decided within --wait whether to start or restore the "
                "job; see its log"
            ]
            raise ContainersIncompleteError(job=caller.job, trees=caller.request.trees, evidence=why)

    if "error" in answer:
        raise RemoteError(answer["error"], "container 0")
    assert "why" in answer, "only a spare is told the job's nodes"
    gpu = answer["gpu"] if caller.request.gpu else {}
    start_command(
        caller, answer["why"], answer["incarnation"], gpu, hook=answer["same_step"], mirror=answer["mirror"]
    )


def _coordinate(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """As the standby of tree 0, try again and again to restore or start the job, unless a tree arrives."""
    attempts = _Attempts(caller)
    started_at = runtime.monotonic()
    pause = 0.0
    while not arrival.wait(pause):
        if arrival.is_woken:
            started_at = runtime.monotonic()
        answer = caller.standbys.pop_answer(caller.key)
        if answer and "error" in answer:
            raise RemoteError(answer["error"], caller.node)
        job_runs = attempts.try_once(
            is_last=lambda: runtime.monotonic() > deadline and not arrival.is_under_way()
        )
        if job_runs:
            return
        pause = _pause(started_at)


def _wait_as_spare(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """Wait for any tree while the job lives. If the job's other containers wait for a restore, and that of
    tree 0 is lost, take its place.
    """
    # gRPC is slow to import.
    from cw_snapshot.coordinator.standby.waiting.spare import ObservedJobState, SpareWatch

    why = f"--node-rank {caller.request.tree} is not below --nnodes {caller.request.trees}"
    caller.log(f"waiting as a spare for any container of {caller.job}, because {why}")
    arrival.expect()
    watch = SpareWatch(caller, deadline)
    attempts = _Attempts(caller)
    pause = 0.0
    while not arrival.wait(pause, deadlines.SPARE_POLL):
        job_state = watch.look(pause)
        if job_state is ObservedJobState.LACKS_FIRST:
            if watch.may_lead:
                job_runs = attempts.try_once(is_last=lambda: False)
                if job_runs:
                    return
        elif job_state is ObservedJobState.ENDED and not arrival.is_under_way():
            caller.log(f"{caller.job} has ended, and has not needed this spare")
            send(caller.connection, "refused 0")
            return
        elif job_state is ObservedJobState.RUNS:
            attempts = _Attempts(caller)
        pause = _pause(watch.since)


def _pause(since: float) -> float:
    # At random, so that two rivals don't step back for each other for ever.
    return deadlines.container_poll_seconds(runtime.monotonic() - since) * runtime.random().uniform(0.5, 1.5)


class _Attempts:
    """The attempts of tree 0's standby, or of a spare in its place, to start or restore the job."""

    def __init__(self, caller: StandbyClient) -> None:
        self._caller = caller
        self._logged = ""
        self._gatherer = StandbyGatherer(caller)

    def try_once(self, is_last: Callable[[], bool]) -> bool:
        """Try once, and return whether the job runs in this standby's container now.

        :param is_last: says whether to give up even at a temporary error.
        """
        caller = self._caller
        others = list[Standby]()
        try:
            first = replace(caller.standby, tree=0, deciding=True)
            with caller.standbys.announced(first):
                gathered = self._gatherer.gather(first)
                others = [*gathered.standbys[1:], *gathered.spares]
                is_rollback = caller.request.stay and (
                    self._gatherer.has_seen_rollback or bool(caller.stayed)
                )
                resume_or_start(caller, gathered, is_rollback=is_rollback)
                return True
        except CwError as error:
            if error.code in ("job-runs", "cluster-job-runs"):
                self._gatherer.note_job_runs()
            if error.code == VersionDiffersError.code and caller.request.run:
                note_other_version(caller, error)
            if error.retry != Retry.LATER or is_last():
                with dropping(CwError):
                    send_decision(caller, others, {"error": error_document(error)})
                raise
            lacks_proof = error.code in ("nodes-may-run-job", "pod-node-silent", "machine-may-run-job")
            nodes = error.evidence if lacks_proof else []
            line = " ".join(["waiting:", error.message, *nodes])
            if line != self._logged:
                caller.log(line)
            self._logged = line
            return False
