"""Writes the progress of restores into the record of a wrapped pod's run.

A wrapped pod is one that our webhook has put behind cw-standby, and its run is its workload. The record has
the run's generation: its life since it last started from the beginning. Our driver on each node reads it
(`kubernetes/driver/decisions.py`):

- While `restoring_at` is recent, the pods wait for the restore. It is 0 between restores.
- After an `objection`, too many `failures`, or `resume_wait` seconds without a restore, the run starts from
  the beginning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import causing_signal
from cw_snapshot.coordinator.node.jobs.set_aside import put_back_in_container
from cw_snapshot.coordinator.node.local_socket import UnknownPeerError
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import (
    FAILED_AFTER_RESUME,
    LONGEST_UPGRADE,
    MOST_RESTORE_FAILURES,
    OwnFailure,
    StartAnew,
)
from cw_snapshot.coordinator.records.jobs.standbys import SAVED
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    HEARTBEAT_SECONDS,
    LONGEST_TEXT,
    RunGeneration,
)
from cw_snapshot.coordinator.recovery.resume.attempts import NotResumedError
from cw_snapshot.coordinator.recovery.resume.job import Interruption
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.errors.versions import VersionDiffersError

_TEMPORARY_FAILURES = (ExitCode.UNREACHABLE, ExitCode.NOT_FOUND)
"""NOT_FOUND is among them because a folder that is not mounted yet has no repository."""
_UPGRADE_NOTED_EVERY = 5.0
_OTHER_VARIABLES = StartAnew(OutcomeCause.CHANGED, "a variable from a ConfigMap or Secret was changed")


class RunNotResumedError(CwError):
    """Job {job} is not resumed: {why}.

    Fix: none is needed. Its pods start their command, as they would without cw-snapshot.
    """

    code = "run-not-resumed"
    exit_code = ExitCode.REFUSED


def change_generation(
    caller: StandbyClient, edit: Callable[[RunGeneration], RunGeneration]
) -> RunGeneration | None:
    """Edit the generation of a standby's job, and return it; None if its run has gone on without it."""
    documents = PodRunDocuments.of(caller.settings)
    return documents.change_generation(caller.container.namespace, caller.request.run, caller.job, edit)


def note_failure_on_trial(caller: StandbyClient) -> bool:
    """Have the run start from the top once all its ranks have ended. Return whether it will."""

    def mark_failed(stored: RunGeneration) -> RunGeneration:
        is_own_failure = stored.state == "adopted" and not stored.eviction_stage
        failure = OwnFailure(is_on_trial=True, would_have_restarted=stored.would_have_restarted)
        return (
            replace(stored, failed_repeating_work=True) if is_own_failure and failure.starts_anew else stored
        )

    with dropping(CwError):
        generation = change_generation(caller, mark_failed)
        return generation is not None and generation.failed_repeating_work
    return False


def start_anew(caller: StandbyClient, objection: StartAnew) -> NoReturn:
    """Within :func:`restoring`, have the drivers start the run from the top, with its files put back.

    :raises RunNotResumedError: always.
    """
    _put_back(caller)
    change_generation(caller, lambda stored: replace(stored, objection=objection))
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
        text = " ".join(lines[:3])[:LONGEST_TEXT]
        with dropping(CwError):
            change_generation(caller, lambda stored: replace(stored, obstacle=text))
        raise


@contextmanager
def restoring(caller: StandbyClient) -> Iterator[Interruption]:
    """Keep the drivers from starting the run anew during the block, and record its outcome. Yield how the
    run has lost its pods.

    :raises RunNotResumedError: they have done so already, or are about to.
    """

    def mark_restoring(stored: RunGeneration) -> RunGeneration:
        failures = stored.failures
        if stored.restoring_at:  # the previous restore has died with its agent
            failures += 1
            stored = replace(stored, ended_by=0)  # the job may have run again
        # End the eviction now. If that waited until after the restore, we might die first, or wipe out the
        # next eviction.
        last_end = stored.end(began, is_reported=is_reported)
        return replace(stored.after_eviction(began), last_end=last_end, restoring_at=began, failures=failures)

    is_reported = PodRunDocuments.of(caller.settings).takes_of(caller.job) is not None
    began = runtime.time()
    generation = change_generation(caller, mark_restoring)
    if generation is None or generation.state != "adopted":
        raise RunNotResumedError(job=caller.job, why="another of its pods has started from the beginning")

    renew = partial(change_generation, caller, lambda stored: replace(stored, restoring_at=runtime.time()))
    try:
        with heartbeat(renew, HEARTBEAT_SECONDS), noting_obstacle(caller):
            objection = FAILED_AFTER_RESUME if generation.failed_repeating_work else generation.objection
            if objection:
                start_anew(caller, objection)
            if generation.has_other_variables:
                start_anew(caller, _OTHER_VARIABLES)
            end = generation.end(began)
            yield Interruption(
                end.how,
                end.cause,
                str(generation.since),
                ended_at=end.noticed_at,
                ended_by=generation.ended_by if generation.ended_by > generation.since else None,
                restarted_at=generation.restarted_at or None,
            )
    except CwError as error:
        count_failure = partial(after_failure, error=error, began=began, now=runtime.time())
        if count_failure(generation).failures >= MOST_RESTORE_FAILURES:  # the drivers now start it anew
            _put_back(caller)
        with dropping(CwError):
            change_generation(caller, count_failure)
        raise

    now = runtime.time()
    # We never make a pod, so the twin has got one too. Only `take --stop` saves a run without an eviction.
    is_saved = caller.stayed is not None and Path(caller.stayed.record.status).with_name(SAVED).exists()
    would_have_restarted = end.cause is OutcomeCause.PREEMPTION or not is_saved
    with dropping(CwError):  # the job runs
        change_generation(
            caller,
            lambda stored: replace(
                stored,
                since=now,
                restoring_at=0,
                upgrade_since=0,
                failures=0,
                obstacle="",
                has_snapshot=True,
                last_end=None,
                restarted_at=0,
                would_have_restarted=would_have_restarted,
            ),
        )


def after_failure(generation: RunGeneration, *, error: CwError, began: float, now: float) -> RunGeneration:
    """Return the generation after a failed restore.

    After a temporary failure or a signal, `resume_wait` just runs on. Any other failure is counted, and
    restarts that wait by setting `incomplete_at`.
    """
    was_turned_away = error.retry == Retry.LATER and now - began < HEARTBEAT_SECONDS
    is_temporary = was_turned_away or error.exit_code in _TEMPORARY_FAILURES
    if is_temporary or error.code == VersionDiffersError.code or causing_signal(error):
        return replace(generation, restoring_at=0)
    return replace(generation, restoring_at=0, failures=generation.failures + 1, incomplete_at=now)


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
