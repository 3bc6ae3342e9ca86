"""Copies a running operation's record to the cluster's store, and listens there for a request to abort it.

A thread does both, so that the operation never waits for the store, and never fails because of it. Every
`POLL_SECONDS`, except early in a phase that pauses the job, the thread:

1. makes sure that it has the operation's hold, by which other machines see that this command lives;
2. writes the operation's summary, if that has changed;
3. looks for a request to abort, and if there is one, signals its own process.

At the end it writes the outcome. Until that has succeeded, a marker file in the state directory tells later
commands to do it (`publish_outcomes`). In a summary, `standing` is the operation's status.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import recovery_signals
from cw_snapshot.coordinator.protocol.barrier import PAUSING
from cw_snapshot.coordinator.records.operation_records import (
    ELSEWHERE,
    RUNNING,
    operations_dir,
    read_record,
    summary,
)
from cw_snapshot.coordinator.records.operations.shared import SharedOperations, shorten
from cw_snapshot.coordinator.records.store.interface import Document, Hold, HoldLostError
from cw_snapshot.errors import CwError

POLL_SECONDS = 2.0
"""How often an operation's command looks for a request to abort it, and publishes a new phase."""
_PROGRESS_SECONDS = 10.0
"""How often it publishes its bytes if nothing else has changed. etcd keeps each write until it compacts."""
_QUIET_SECONDS = 5.0
"""For how long it leaves the store alone in each phase of a pause, so that a short pause gets no longer."""
_PATIENCE_SECONDS = 2.0
"""A command that has ended waits for the store only until a call has been unanswered for so long."""
_UNPUBLISHED = "operations-unpublished"
"""The folder in the state directory with an empty file for each operation whose outcome the store lacks."""


@contextmanager
def published(settings: Settings, operation: str, phase: Callable[[], str]) -> Iterator[None]:
    """Keep the cluster's store, if there is one, informed of an operation whose record is written within the
    block. A request to abort it becomes SIGTERM.

    :param phase: returns the operation's current phase. The store is not called during the first seconds of a
        phase in which the job is paused.
    """
    publisher = None
    with dropping(CwError, OSError, RuntimeError):  # RuntimeError: no more threads
        shared = SharedOperations.of(settings)
        if shared:
            publisher = _Publisher(shared, settings, operation, phase)
    try:
        yield
    finally:
        if publisher:
            publisher.close()


def publish_outcomes(shared: SharedOperations, state_dir: Path) -> None:
    """Publish the outcomes of this machine's operations that ended while the store was away, or whose
    commands died.
    """
    with dropping(OSError):
        for marker in sorted((state_dir / _UNPUBLISHED).iterdir()):
            folder = operations_dir(state_dir) / marker.name
            if read_record(folder):
                operation = summary(folder)
                if operation["standing"] in (RUNNING, ELSEWHERE):
                    continue
                shared.save(shorten(operation))
            marker.unlink(missing_ok=True)


class _QuietTime:
    """The first `seconds` of each phase that pauses the job, in which the store is left alone.

    Later in the phase, the store must be polled for an abort again. The pages of containers and GPUs are
    sent during the pause, which can then outlast a pod's grace period.
    """

    def __init__(self, current_phase: Callable[[], str], seconds: float) -> None:
        self._current_phase = current_phase
        self._seconds = seconds
        self._phase = ""
        self._phase_since = 0.0

    def poll(self) -> bool:
        """Return whether it is such a time now. A phase is timed from the first call that sees it."""
        phase = self._current_phase()
        now = runtime.monotonic()
        if phase != self._phase:
            self._phase = phase
            self._phase_since = now
        return phase in (*PAUSING, "pause") and now - self._phase_since < self._seconds


class _Publisher:
    """The thread of one operation, which the constructor starts. The operation's record must exist."""

    def __init__(
        self, shared: SharedOperations, settings: Settings, operation: str, phase: Callable[[], str]
    ) -> None:
        state_dir = settings.state_dir
        self._shared = shared
        self._state_dir = state_dir
        self._id = operation
        self._folder = operations_dir(state_dir) / operation
        pauses_job = read_record(self._folder).get("kind") in ("take", "migrate")
        quiet_seconds = min(_QUIET_SECONDS, settings.pause_limit.total_seconds())
        self._quiet_time = _QuietTime(phase, quiet_seconds if pauses_job else 0)

        # What the store has from us.
        self._hold_stack = ExitStack()
        """Closing it releases `_hold`."""
        self._hold: Hold | None = None
        self._saved_document: Document = {}
        self._saved_at = 0.0
        self._unanswered_since: float | None = None

        # The operation's end.
        self._aborted = False
        self._ended = runtime.new_event()
        self._signal_lock = runtime.new_lock()
        """Keeps the thread from sending a signal once `close` has set `_ended`."""
        self._marker = state_dir / _UNPUBLISHED / operation
        with dropping(OSError):
            self._marker.parent.mkdir(mode=0o700, exist_ok=True)
            self._marker.touch(mode=0o600)
        self._thread = runtime.start_thread(self._run, name="publisher")

    def close(self) -> None:
        """Publish the outcome, unless the store is away. Afterwards no signal is sent."""
        with self._signal_lock:
            self._ended.set()
        since = self._unanswered_since or runtime.monotonic()
        self._thread.join(max(0.0, since + _PATIENCE_SECONDS - runtime.monotonic()))

    @contextmanager
    def _calling_store(self) -> Iterator[None]:
        """Track since when the store has not answered, for `close`. A failed call leaves that time set."""
        self._unanswered_since = self._unanswered_since or runtime.monotonic()
        yield
        self._unanswered_since = None

    def _run(self) -> None:
        # Whatever is wrong with the store, the operation goes on.
        with dropping(Exception), self._hold_stack:
            while not self._ended.is_set():
                with dropping(Exception):
                    self._poll_store()
                self._ended.wait(POLL_SECONDS)
            self._publish_outcome()

    def _poll_store(self) -> None:
        for step in (self._keep_hold, self._publish, self._handle_abort_request):
            if self._ended.is_set():
                return
            if not self._quiet_time.poll():
                step()

    def _publish_outcome(self) -> None:
        """Write the final summary and release the hold. Then tidy up after earlier operations."""
        final_document = shorten(summary(self._folder))
        self._shared.save(final_document)
        # The record still says `running` if the disk was too full for the outcome.
        if final_document["standing"] != RUNNING:
            self._marker.unlink(missing_ok=True)
        self._hold_stack.close()

        publish_outcomes(self._shared, self._state_dir)
        # Deleting old operations needs a costly list of all. So only one operation in 16 does it, chosen by
        # the random hex digit with which its id ends.
        if self._id.endswith("0"):
            self._shared.delete_old()

    def _keep_hold(self) -> None:
        """Get the hold that shows that this command is alive, or get it again if it has expired."""
        if self._hold:
            with dropping(HoldLostError):
                self._hold.check()
                return
        with self._calling_store():
            self._hold = None
            self._hold_stack.close()
            self._hold = self._hold_stack.enter_context(self._shared.hold(self._id))

    def _publish(self) -> None:
        if self._hold is None:  # readers would take the command for dead
            return
        now = runtime.monotonic()
        document = shorten(summary(self._folder))
        changed_keys = {key for key, value in document.items() if value != self._saved_document.get(key)}
        has_news = bool(changed_keys - {"progress"})
        progress_is_due = bool(changed_keys) and now - self._saved_at > _PROGRESS_SECONDS
        if has_news or progress_is_due:
            with self._calling_store():
                self._shared.save(document)
            self._saved_document = document
            self._saved_at = now

    def _handle_abort_request(self) -> None:
        with self._calling_store():
            request = self._shared.abort_request(self._id)
        if request is None:
            return
        kill_after = request.get("kill_after")
        if kill_after is not None:  # the request comes from a recovery
            for signal_number, seconds in recovery_signals(os.getpid(), kill_after):
                self._signal(signal_number)
                self._ended.wait(seconds)
        elif not self._aborted:
            self._aborted = True
            self._signal(signal.SIGTERM)

    def _signal(self, number: int) -> None:
        with self._signal_lock:
            if not self._ended.is_set():
                os.kill(os.getpid(), number)
