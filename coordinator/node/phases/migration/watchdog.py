"""The agent finishes the migrations whose worker has died.

An unfinished migration shows by a file in the job's folder (docs/internals/migration.md):

- `PREPARED_FILE` has a `PreparedRecord`: the tree is paused, and waits for the outcome. We ask the node that
  decides it, and then commit or abort in place of the dead worker. The outcome ENDED means aborted.
- `FOOTPRINT_FILE` lists the files that a destination has changed before it was prepared. We undo that.
"""

from __future__ import annotations

import json
import logging
import os
import signal
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.phases.migration.prepared_record import PreparedRecord
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.directory import (
    BusyError,
    job_lock,
    parse_record,
    read_json,
    read_record,
)
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, read_records, tree_stores
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE, PREPARED_FILE
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.snapshot.kernel.procfs import boot_id
from cw_snapshot.snapshot.network import routes

_ROUND_SECONDS = 2.0
_log = logging.getLogger(__name__)


class MigrationWatchdog:
    """Looks for unfinished migrations in a thread, for as long as the agent lives."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._decisions = DecisionLog(state_dir)
        self._wake = runtime.new_event()
        self._logged_warnings: set[str] = set()
        self._applying_in_threads: set[Path] = set()

    def start(self) -> None:
        runtime.start_thread(self._watch, name="migrations")

    def wake(self) -> None:
        """Have the watchdog's thread look at once for migrations whose worker has died, instead of at its
        next interval.
        """
        self._wake.set()

    def settle(self, operation: str, proposed: MigrationOutcome | None) -> MigrationOutcome | None:
        """Record a migration as committed or aborted, as `proposed` says, unless its outcome is already
        recorded. Return the recorded outcome, if any.
        """
        if proposed is None:
            return self._decisions.outcome(operation)
        outcome = self._decisions.write(operation, proposed)
        self.wake()
        return outcome

    def is_prepared(self, operation: str) -> bool:
        """Return whether a tree of this node is still paused for that migration, waiting to be committed or
        aborted.
        """
        return any(
            (read_json(path) or {}).get("operation") == operation for path in self._files(PREPARED_FILE)
        )

    def _files(self, *names: str) -> list[Path]:
        """Return the files with these names in the folders of all indexed jobs. A job with an unfinished
        migration is always in the index.
        """
        stores = tree_stores(self._state_dir).values()
        folders = [store.folder(job) for store in stores for job in store.index.jobs()]
        paths = (folder / name for name in names for folder in folders)
        return [path for path in paths if path.exists()]

    def _watch(self) -> None:
        while True:
            self._wake.clear()
            try:
                unfinished = self._files(PREPARED_FILE, FOOTPRINT_FILE)
            except Exception as error:
                log_unexpected(error)
                unfinished = []
                self._warn_once(f"warning: the jobs of this node can't be listed: {error}")
            for path in unfinished:
                try:
                    if path.name == PREPARED_FILE:
                        self._resolve(path)
                    else:
                        _remove_leftover_files(path)
                except Exception as error:
                    log_unexpected(error)
                    self._warn_once(f"warning: the migration in {path} can't be finished yet: {error}")
            try:
                routes.maintain(self._container_pids())
            except Exception as error:
                log_unexpected(error)
                self._warn_once(f"warning: the routes of migrated jobs can't be checked: {error}")
            self._wake.wait(deadlines.OUTCOME_RETRY.total_seconds() if unfinished else _ROUND_SECONDS)

    def _container_pids(self) -> Iterator[int]:
        """Yield the pid of a process in each container in which a tree of this node runs."""
        for store in (JobStore(self._state_dir), *tree_stores(self._state_dir).values()):
            views = read_records(store.index.jobs(), store.find)
            yield from (
                view.record.init for view in views if view.record.standby and view.state is JobState.RUNNING
            )

    def _resolve(self, path: Path) -> None:
        """Finish the migration of a `PreparedRecord`'s file if its worker is dead. Kill an overdue worker."""
        try:
            record = parse_record(json.loads(path.read_text()), PreparedRecord, path)
        except FileNotFoundError:
            return
        except ValueError as error:  # only a crash of the node leaves it half written
            log_dropped(error)
            record = None
        if record is None or record.worker["boot"] != boot_id():
            path.unlink()  # the node has rebooted, so the tree is gone
            return
        if process_alive(**record.worker):
            if self._is_worker_overdue(record):
                os.kill(record.worker["pid"], signal.SIGKILL)  # it may hang; we can do the rest
        elif not record.gpu:
            self._apply(path, record.job)
        elif path not in self._applying_in_threads:
            # GPUs may need minutes, for which no other tree must wait.
            self._applying_in_threads.add(path)
            runtime.start_thread(self._apply_in_thread, path, record.job, name="apply apart")

    def _is_worker_overdue(self, record: PreparedRecord) -> bool:
        """Return whether the worker that wrote this record should have finished by now."""
        outcome = self._decisions.outcome(record.operation)
        # Applying an outcome takes time: a source discards its tree, and GPUs get their memory back.
        patience = deadlines.DISCARD if outcome and record.role == "source" else deadlines.NETWORK
        gpu_seconds: float = record.gpu["seconds"] if outcome and record.gpu else 0
        return runtime.monotonic() > record.due + patience.total_seconds() + gpu_seconds

    def _apply_in_thread(self, path: Path, job: str) -> None:
        try:
            self._apply(path, job)
        except Exception as error:
            log_unexpected(error)
            self._warn_once(f"warning: the migration in {path} can't be finished yet: {error}")
        finally:
            self._applying_in_threads.remove(path)

    def _apply(self, path: Path, job: str) -> None:
        # Late, because most agents never need them.
        from cw_snapshot.coordinator.node.phases.migration.commit import PreparedState
        from cw_snapshot.coordinator.node.phases.migration.gpu_resume import kill_if_lost

        resolved = False
        with dropping(BusyError), job_lock(path.with_name("lock"), job):
            record = read_record(path, PreparedRecord)
            if not record:
                return
            state = PreparedState(record, self._state_dir)
            resolved = state.try_to_resolve()
            if state.lost:
                self._warn_once(f"job {job} was killed here, after {record.operation}: {state.lost}")
            if not resolved:
                node = record.decider["node"]
                self._warn_once(
                    f"job {record.job} stays paused here until {node} says whether {record.operation} was "
                    f"committed. If that node is dead: cw-snapshot settle {record.job} --assume-dead {node}"
                )
        if not resolved:
            return
        if record and record.gpu:
            reasons = kill_if_lost(state.tree, timedelta(seconds=record.gpu["seconds"]))
            why = "; ".join(reasons)
            if why:
                self._warn_once(f"job {job} was killed here, after {record.operation}: {why}")

    def _warn_once(self, text: str) -> None:
        """Log a warning, unless the same text was logged before."""
        if text not in self._logged_warnings:
            self._logged_warnings.add(text)
            _log.warning("%s", text)


def _remove_leftover_files(footprint: Path) -> None:
    """Undo the changes that a migration's destination made to the job's files on this node, if its worker
    died before it was ready to commit. The file `footprint` lists the changes.
    """
    job = footprint.parent.name
    with dropping(BusyError, FileNotFoundError), job_lock(footprint.with_name("lock"), job):
        from cw_snapshot.snapshot.migration.paused_tree import PausedTree  # most agents never need it

        with dropping(ValueError):  # half written when the node crashed
            half_built_tree = PausedTree.from_json(json.loads(footprint.read_text()))
            record = read_json(footprint.with_name("job.json"))
            superseded = record and record["init"] != half_built_tree.init  # a later tree may use these files
            if not superseded:
                undone = half_built_tree.undo_file_changes()
                if not undone:  # the list stays for the next round
                    return
        footprint.unlink()
