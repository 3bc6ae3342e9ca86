"""Writes the progress of restores into the record of a wrapped pod's run.

A wrapped pod is one that our webhook has put behind cw-standby, and its run is its workload. The record has
the run's generation: its life since it last started from the beginning. Our driver on each node reads it
(`kubernetes/driver/decisions.py`):

- While `restoring_at` is recent, the pods wait for the restore. It is 0 between restores.
- After an `objection`, or `resume_wait` seconds without a restore, the run starts from the beginning.

Invariant: a failed restore counts against the snapshots only once the same containers have gathered again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import causing_signal
from cw_snapshot.coordinator.node.gpu_harm.marks import HarmMark
from cw_snapshot.coordinator.node.jobs.set_aside import put_back_in_container
from cw_snapshot.coordinator.node.local_socket import UnknownPeerError
from cw_snapshot.coordinator.operations.failures import has_lost_node
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApiError
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import (
    FAILED_AFTER_RESUME,
    LONGEST_UPGRADE,
    OwnFailure,
    RestartFacts,
    StartAnew,
    tries_older_snapshot,
    why_start_anew,
    why_stop_trying,
)
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.jobs.standbys import SAVED, Standby
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    HEARTBEAT_SECONDS,
    LONGEST_TEXT,
    PodJobTakes,
    RunGeneration,
)
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.recovery.resume.attempts import NotResumedError
from cw_snapshot.coordinator.recovery.resume.job import Interruption
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.errors.versions import VersionDiffersError

_Result = TypeVar("_Result")
_TEMPORARY_FAILURES = (ExitCode.UNREACHABLE, ExitCode.NOT_FOUND)
"""NOT_FOUND is among them because a folder that is not mounted yet has no repository."""
_UPGRADE_NOTED_EVERY = 5.0
_REPEATS_FOR = 300.0
"""For so many seconds, a write is repeated that has something to tell the next restore."""
_OTHER_VARIABLES = StartAnew(OutcomeCause.CHANGED, "a variable from a ConfigMap or Secret was changed")


class RunNotResumedError(CwError):
    """Job {job} is not resumed: {why}.

    Fix: none is needed. Its pods start their command, as they would without cw-snapshot. With the annotation
    cw-snapshot/from, they fail instead.
    """

    code = "run-not-resumed"
    exit_code = ExitCode.REFUSED


def change_generation(
    caller: StandbyClient, edit: Callable[[RunGeneration], RunGeneration]
) -> RunGeneration | None:
    """Edit the generation of a standby's job, and return it; None if its run has gone on without it."""
    documents = PodRunDocuments.of(caller.settings)
    return documents.change_generation(caller.container.namespace, caller.request.run, caller.job, edit)


def patiently(request: Callable[[], _Result], deadline: float | None = None) -> _Result:
    """Repeat a request while the API server fails. It must do no harm if an earlier try has arrived.

    :param deadline: on the monotonic clock; by default in a few minutes.
    :raises ClusterStoreUnreachableError, KubernetesApiError: it has failed until then.
    """
    deadline = deadline or runtime.monotonic() + _REPEATS_FOR
    while runtime.monotonic() < deadline:
        with dropping(ClusterStoreUnreachableError, KubernetesApiError):
            return request()
        runtime.sleep(1)
    return request()


def note_failure_on_trial(caller: StandbyClient, snapshot: str) -> bool:
    """Have the run go back to an older snapshot, or start from the top, once all its ranks have ended. Return
    whether it will.

    :param snapshot: the one from which it was resumed.
    """
    now = runtime.time()

    def mark_failed(stored: RunGeneration) -> RunGeneration:
        is_own_failure = stored.state == "adopted" and not stored.eviction_stage
        failure = OwnFailure(is_on_trial=True, would_have_restarted=stored.would_have_restarted)
        if stored.failed_repeating_work or not (is_own_failure and failure.starts_anew):
            return stored
        falls_back = tries_older_snapshot(now - stored.since, has_fallen_back=stored.has_fallen_back)
        return replace(stored, failed_repeating_work=True, falls_back_from=snapshot if falls_back else "")

    with dropping(CwError):
        generation = change_generation(caller, mark_failed)
        return generation is not None and generation.failed_repeating_work
    return False


def start_anew(caller: StandbyClient, objection: StartAnew) -> NoReturn:
    """Within :func:`restoring`, have the drivers start the run from the top, with its files put back.

    :raises RunNotResumedError: always.
    """
    _put_back(caller)
    patiently(partial(change_generation, caller, lambda stored: replace(stored, objection=objection)))
    raise RunNotResumedError(job=caller.job, why=objection.why)


def _put_back(caller: StandbyClient) -> None:
    for line in put_back_in_container(caller.job, caller.peer.pid, caller.container, caller.request.command):
        caller.log(line)


def note_other_version(caller: StandbyClient, refusal: CwError) -> None:
    """Keep the run waiting while a node of another version holds up its restore."""
    with dropping(CwError):
        change_generation(caller, partial(after_other_version, why=refusal.message, now=runtime.time()))


def after_other_version(generation: RunGeneration, *, why: str, now: float) -> RunGeneration:
    """Return the generation with its `resume_wait` restarted, for up to `LONGEST_UPGRADE`."""
    since = generation.upgrade_since or now
    is_noted = generation.upgrade_since and now - generation.incomplete_at < _UPGRADE_NOTED_EVERY
    if is_noted or now - since > LONGEST_UPGRADE:
        return generation
    return replace(generation, upgrade_since=since, incomplete_at=now, obstacle=why[:LONGEST_TEXT])


def note_end(caller: StandbyClient, ended_by: float) -> None:
    """Note a time by which all ranks had ended in an eviction. Then the run's wait in the queue begins."""
    with dropping(CwError):
        change_generation(caller, lambda stored: replace(stored, ended_by=ended_by))


def note_migration(caller: StandbyClient) -> None:
    """Note that a rank has moved into this pod, which also ends an eviction of its old pod."""
    now = runtime.time()
    with dropping(CwError):
        change_generation(
            caller, lambda stored: replace(stored.after_eviction(now), since=now, restarted_at=0)
        )


@contextmanager
def noting_obstacle(caller: StandbyClient) -> Iterator[None]:
    """Record the block's error for `cluster status`."""
    try:
        yield
    except UnknownPeerError:  # the container has ended
        raise
    except CwError as error:
        lines = error.evidence if isinstance(error, NotResumedError) else [error.message, *error.evidence]
        if isinstance(error, RunNotResumedError):
            lines = [str(error.fields["why"])]
        text = " ".join(lines[:3])[:LONGEST_TEXT]
        with dropping(CwError):
            change_generation(caller, lambda stored: replace(stored, obstacle=text))
        raise


@contextmanager
def restoring(caller: StandbyClient, standbys: Iterable[Standby]) -> Iterator[Interruption]:
    """Keep the drivers from starting the run anew during the block, and record its outcome. Yield how the
    run has lost its pods.

    :param standbys: those of the containers that have gathered.
    :raises RunNotResumedError: the drivers have started it anew, or are about to.
    """
    containers = digest(" ".join(f"{standby.node}/{standby.target.key}" for standby in standbys))

    def mark_restoring(stored: RunGeneration) -> RunGeneration:
        # End the eviction now. If that waited until after the restore, we might die first, or wipe out the
        # next eviction.
        last_end = stored.end(began, is_reported=takes is not None)
        counted = with_last_try_counted(stored, containers)
        return replace(counted.after_eviction(began), last_end=last_end, restoring_at=began)

    takes = PodRunDocuments.of(caller.settings).takes_of(caller.job)
    began = runtime.time()
    generation = change_generation(caller, mark_restoring)
    if generation is None or generation.state != "adopted":
        raise RunNotResumedError(job=caller.job, why="another of its pods has started from the beginning")

    renew = partial(change_generation, caller, lambda stored: replace(stored, restoring_at=runtime.time()))
    try:
        with heartbeat(renew, HEARTBEAT_SECONDS), noting_obstacle(caller):
            objection = _objection(generation)
            if objection:
                start_anew(caller, objection)
            if generation.falls_back_from:  # a checkpoint that was set aside wins over the older snapshot
                _put_back(caller)
            end = generation.end(began)
            yield Interruption(
                end.how,
                end.cause,
                str(generation.since),
                ended_at=end.noticed_at,
                ended_by=generation.ended_by if generation.ended_by > generation.since else None,
                restarted_at=generation.restarted_at or None,
                is_falling_back=bool(generation.falls_back_from),
                failed_snapshot=generation.falls_back_from,
                inherited=generation.inherited,
                is_asked_for=generation.inherited is not None and _has_request(caller),
            )
    except CwError as error:
        note_failure = _ending(caller, partial(after_failure, error=error, began=began))
        with dropping(CwError):
            note_failure() if causing_signal(error) else patiently(note_failure)
        raise

    # We never make a pod, so the twin has got one too. Only `take --stop` saves a run without an eviction.
    is_saved = caller.stayed is not None and Path(caller.stayed.record.status).with_name(SAVED).exists()
    # Nor has the twin of a job that a take seems to have harmed. That may have been its own bug.
    is_harmed = caller.stayed is not None and bool(HarmMark.read(caller.stayed.record).line)
    # A second failure on other nodes shows that a cordon has not explained the first.
    is_guess = generation.present_fault is not None and generation.present_fault.is_guess
    would_have_restarted = end.cause is OutcomeCause.PREEMPTION or not (is_saved or is_harmed or is_guess)
    mark_resumed = partial(_after_resume, takes=takes, would_have_restarted=would_have_restarted)
    _note_resumed(caller, _ending(caller, mark_resumed))


def _has_request(caller: StandbyClient) -> bool:
    """Return whether the run still has the annotation that forbids it to start from the beginning."""
    record = PodRunDocuments.of(caller.settings).find(caller.container.namespace, caller.request.run)
    return record is not None and bool(record.request.stage)


def _objection(generation: RunGeneration) -> StartAnew | None:
    objection = generation.objection or (_OTHER_VARIABLES if generation.has_other_variables else None)
    facts = RestartFacts(
        math.inf, objection=objection, failures=generation.failures, obstacle=generation.obstacle
    )
    objection = why_start_anew(facts) or why_stop_trying(generation.lost_restores)
    # Only this cause excuses the failure for which a pod has stayed.
    if generation.failed_repeating_work and (objection or not generation.falls_back_from):
        return FAILED_AFTER_RESUME
    return objection


def _ending(caller: StandbyClient, edit: Callable[..., RunGeneration]) -> Callable[[], object]:
    """Return the write that ends this restore. Repeated, it leaves a later restore alone."""
    now = runtime.time()

    def end_own(stored: RunGeneration) -> RunGeneration:
        return edit(stored, now=now) if 0 < stored.restoring_at <= now else stored

    return partial(change_generation, caller, end_own)


def _note_resumed(caller: StandbyClient, write: Callable[[], object]) -> None:
    """If the API server fails, try again once the standby has its job. The next end must not pass for the
    one from which the run was just resumed.
    """
    with dropping(CwError):
        write()
        return
    lead_replay = caller.afterwards

    def repeat_write() -> None:
        with dropping(CwError):
            patiently(write)

    def afterwards() -> None:
        thread = runtime.start_thread(repeat_write, name="note the resume")
        lead_replay()
        thread.join()

    caller.afterwards = afterwards


def _after_resume(
    generation: RunGeneration, *, takes: PodJobTakes | None, would_have_restarted: bool, now: float
) -> RunGeneration:
    # Its snapshot is fresh again. It may die before the runner of its new node has said so.
    fresh_until = now + takes.stale_at - takes.safe_at if takes and takes.stale_at else None
    return replace(
        generation,
        since=now,
        fresh_until=fresh_until,
        failed_repeating_work=False,
        has_fallen_back=generation.failed_repeating_work,
        falls_back_from="",
        restoring_at=0,
        upgrade_since=0,
        failures=0,
        lost_restores=0,
        obstacle="",
        has_snapshot=True,
        last_end=None,
        restarted_at=0,
        would_have_restarted=would_have_restarted,
    )


def after_failure(generation: RunGeneration, *, error: CwError, began: float, now: float) -> RunGeneration:
    """Return the generation after a failed restore.

    After a temporary failure or a signal, `resume_wait` just runs on. Any other failure restarts that wait by
    setting `incomplete_at`.
    """
    generation = replace(generation, restoring_at=0)
    was_turned_away = error.retry == Retry.LATER and now - began < HEARTBEAT_SECONDS
    is_temporary = was_turned_away or error.exit_code in _TEMPORARY_FAILURES
    if is_temporary or error.code == VersionDiffersError.code:
        return generation
    if causing_signal(error):
        return replace(generation, last_try="lost")
    return replace(generation, last_try="lost" if has_lost_node(error) else "failed", incomplete_at=now)


def with_last_try_counted(generation: RunGeneration, containers: str) -> RunGeneration:
    """Return the generation at the start of a restore into these containers.

    No error tells whether a restore has failed because a pod was evicted, or its node has rebooted. But then
    the next restore has another container.
    """
    counted = replace(generation, last_try="", tried_in=containers)
    if generation.restoring_at:  # it has died with its agent, and the job may have run again
        return replace(counted, lost_restores=generation.lost_restores + 1, ended_by=0)
    if generation.last_try == "failed" and generation.tried_in == containers:
        return replace(counted, failures=generation.failures + 1)
    return replace(counted, lost_restores=generation.lost_restores + bool(generation.last_try))


@contextmanager
def heartbeat(renew: Callable[[], object], seconds: float) -> Iterator[None]:
    """Call `renew` again and again during the block."""
    stop = runtime.new_event()

    def repeat() -> None:
        while not stop.wait(seconds):
            with dropping(CwError):  # then no driver can write either
                renew()

    thread = runtime.start_thread(repeat, name="heartbeat")
    try:
        yield
    finally:
        stop.set()
        thread.join()
