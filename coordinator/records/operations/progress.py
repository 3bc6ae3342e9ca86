"""An operation's progress, in a file that others can read while it runs."""

from __future__ import annotations

import json
import os
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.jobs.local import now_text

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import NodeProgressJson, ProgressRecord

EVERY = timedelta(seconds=1)
"""The minimum interval between two writes of an operation's progress file."""


class ProgressFile:
    """Writes an operation's current phase, and how many bytes each node has processed, to a file. Methods are
    cheap and never raise, since the job may be paused while they run.

    The first change is written immediately. A thread writes later ones, at most once per `every`, and always
    writes the newest eventually. The file is replaced whole but not synced: nobody needs it after a power
    cut.
    """

    def __init__(self, path: Path, every: timedelta = EVERY) -> None:
        self._path = path
        self._every = every.total_seconds()
        self._lock = runtime.new_lock()
        self._changed = runtime.new_event()
        self._closed = runtime.new_event()
        self._thread: runtime.Thread | None = None
        self._is_first_phase = True
        self._nodes: dict[str, NodeProgressJson] = {}
        self._phase_begun = ""
        self.phase_name = ""

    def phase(self, name: str) -> None:
        """Record the start of a phase on all nodes."""
        with self._lock:
            self.phase_name = name
            self._phase_begun = now_text()
            self._nodes = {}
        if self._is_first_phase:
            # Start no thread yet: the next step of a single-node take forks, to measure this machine.
            self._is_first_phase = False
            self._write()
            return
        self._schedule_write()

    def done(self, node: str, done: int, total: int) -> None:
        """Record how many bytes of a phase a node has completed."""
        with self._lock:
            self._nodes[node] = {"done_bytes": done, "total_bytes": total}
        self._schedule_write()

    def _schedule_write(self) -> None:
        # Two callers must not start a thread each: `close` wakes only one, and may then wait for the other.
        with self._lock:
            if self._thread is None and not self._closed.is_set():
                with dropping(RuntimeError):  # the process can't start another thread
                    self._thread = runtime.start_thread(self._run, name="progress")
        self._changed.set()

    def _run(self) -> None:
        while True:
            self._changed.wait()
            # Clear before checking `_closed`. The other order could lose the wake-up of a concurrent close.
            self._changed.clear()
            if self._closed.is_set():
                return
            self._write()
            self._closed.wait(self._every)

    def _write(self) -> None:
        with self._lock:
            document: ProgressRecord = {
                "schema": "cw-snapshot/operation-progress/1",
                "phase": self.phase_name,
                "phase_begun": self._phase_begun,
                "written": now_text(),
                "nodes": dict(self._nodes),
            }
        temporary = self._path.with_name(f".{self._path.name}.tmp")
        try:
            fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            with os.fdopen(fd, "w") as file:
                file.write(json.dumps(document))  # indenting costs five times as much
            temporary.replace(self._path)
        except OSError as error:  # a full disk must not fail a take
            log_dropped(error)
            with dropping(OSError):
                temporary.unlink(missing_ok=True)

    def close(self, *, remove: bool) -> None:
        """Stop the thread that writes the progress file, because the operation has ended.

        :param remove: also delete the file. It is not needed once the operation's outcome is in its record.
        """
        self._closed.set()
        self._changed.set()
        if self._thread is not None:
            self._thread.join()
        if remove:
            with dropping(OSError):
                self._path.unlink(missing_ok=True)
