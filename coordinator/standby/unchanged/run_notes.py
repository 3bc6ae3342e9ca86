"""What the agent writes into the record of a wrapped pod's run, by which the drivers decide."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Literal

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import causing_signal
from cw_snapshot.coordinator.node.local_socket import UnknownPeerError
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    HEARTBEAT_SECONDS,
    LONGEST_TEXT,
    RunGeneration,
)
from cw_snapshot.coordinator.recovery.resume.attempts import NotResumedError
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry

_MAY_PASS = (ExitCode.UNREACHABLE, ExitCode.NOT_FOUND)
"""A folder that is not mounted yet has no repository."""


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


def note_eviction(caller: StandbyClient, progress: Literal["saving", "unsaved"]) -> None:
    """Tell the other pods whether to go on holding their signals. A save does not need the API server."""
    with dropping(CwError):
        change_generation(caller, lambda stored: replace(stored, eviction=progress))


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
def restoring(caller: StandbyClient) -> Iterator[None]:
    """Keep the drivers from starting the run anew during the block, and record its outcome.

    :raises RunNotResumedError: they have done so already.
    """

    def begun(stored: RunGeneration) -> RunGeneration:
        # The eviction is over now. Afterwards, we might die first, or wipe out the next one.
        return replace(
            stored, restoring_at=runtime.time(), has_snapshot=stored.may_have_snapshot, eviction=""
        )

    generation = change_generation(caller, begun)
    if generation is None or generation.state != "adopted":
        raise RunNotResumedError(job=caller.job, why="another of its pods has started from the beginning")
    try:
        with _heartbeat(caller), noting_obstacle(caller):
            yield
    except CwError as error:
        may_pass = error.retry == Retry.LATER or error.exit_code in _MAY_PASS or causing_signal(error)
        failures = generation.failures + (0 if may_pass else 1)
        with dropping(CwError):
            change_generation(caller, lambda stored: replace(stored, restoring_at=0, failures=failures))
        raise
    now = runtime.time()
    with dropping(CwError):  # the job runs
        change_generation(
            caller,
            lambda stored: replace(
                stored, since=now, restoring_at=0, failures=0, obstacle="", has_snapshot=True
            ),
        )


@contextmanager
def _heartbeat(caller: StandbyClient) -> Iterator[None]:
    over = runtime.new_event()

    def renew() -> None:
        while not over.wait(HEARTBEAT_SECONDS):
            with dropping(CwError):  # then no driver can write either
                change_generation(caller, lambda stored: replace(stored, restoring_at=runtime.time()))

    thread = runtime.start_thread(renew, name="restore heartbeat")
    try:
        yield
    finally:
        over.set()
        thread.join()
