"""The agent's duties in migrations: tell other nodes whether one was committed or aborted, and finish those
whose worker has died.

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
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol import deadlines, lease_renewals, migration_outcome, port_probe
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.records.directory import BusyError, job_lock, read_json, read_record
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, read_records, tree_stores
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE, PREPARED_FILE
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.snapshot.kernel.procfs import boot_id
from cw_snapshot.snapshot.network import routes

_ROUND_SECONDS = 2.0
_MOST_DATAGRAMS = 4096
"""How many waiting datagrams are answered together."""
_RECEIVE_BUFFER = 4 << 20
"""Bytes of the UDP socket's buffer, in which the requests of thousands of lease guards wait while the witness
writes its file. The default holds about 200.
"""
_SO_RCVBUFFORCE = 33
_log = logging.getLogger(__name__)


class MigrationWatchdog:
    """Runs two threads for as long as the agent lives: one tells other nodes by UDP whether a migration was
    committed, the other finishes migrations whose worker has died.

    :param renew: answers lease guards' requests for renewal, which use the same UDP port.
    """

    def __init__(
        self,
        state_dir: Path,
        renew: Callable[[Sequence[bytes]], Sequence[bytes | None]] = lambda requests: [None] * len(requests),
    ) -> None:
        self._renew = renew
        self._state_dir = state_dir
        self._decisions = DecisionLog(state_dir)
        self._wake = runtime.new_event()
        self._logged_warnings: set[str] = set()
        self._applying_in_threads: set[Path] = set()

    def start(self, address: str) -> None:
        """Start the thread that answers UDP questions, and the one that finishes migrations whose worker has
        died.

        :param address: HOST:PORT of the agent.
        """
        runtime.start_thread(self._watch, name="migrations")
        try:
            link, resolved = migration_outcome.datagram_socket(address)
            link.bind(resolved)
            with dropping(OSError):  # only root may exceed net.core.rmem_max
                link.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        except OSError as error:
            self._warn_once(
                f"warning: can't answer questions about migrations and leases on UDP {address}: {error}"
            )
        else:
            runtime.start_thread(self._answer, link, name="datagrams")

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
        """Return the existing files with these names in all jobs' folders of the state directory. The names
        are those of an unfinished migration's files; every job that has one is in the directory's index of
        jobs, so only those are searched.
        """
        stores = tree_stores(self._state_dir).values()
        folders = [store.folder(job) for store in stores for job in store.index.jobs()]
        paths = (folder / name for name in names for folder in folders)
        return [path for path in paths if path.exists()]

    def _answer(self, link: socket.socket) -> None:
        while True:
            with self._warning_of_errors():
                self.answer_waiting(link)

    def answer_waiting(self, link: socket.socket) -> None:
        """Wait for a datagram, and answer it together with all others that have arrived."""
        renewals: list[tuple[bytes, Any]] = []
        with dropping(BlockingIOError):
            for count in range(_MOST_DATAGRAMS):
                flags = socket.MSG_DONTWAIT if count else 0  # wait only for the first
                question, asker = link.recvfrom(lease_renewals.MAX_BYTES, flags)
                if question.startswith(lease_renewals.ASK):
                    renewals.append((question, asker))
                    continue
                with self._warning_of_errors():
                    reply = self._reply_to(question)
                    if reply:
                        link.sendto(reply, asker)

        grants = self._renew([question for question, _ in renewals])
        for grant, (_, asker) in zip(grants, renewals, strict=True):
            if grant:
                with self._warning_of_errors():
                    link.sendto(grant, asker)

    def _reply_to(self, question: bytes) -> bytes | None:
        """Answer a ping, or a question about a migration. Asking aborts one that is not yet committed."""
        if question == port_probe.PING:
            return port_probe.PONG
        return migration_outcome.answer_datagram(
            question[: migration_outcome.MAX_BYTES],
            self._decisions.key,
            lambda operation: self._decisions.write(operation, MigrationOutcome.ENDED),
        )

    @contextmanager
    def _warning_of_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            log_unexpected(error)
            self._warn_once(f"warning: a question about a migration or a lease went unanswered: {error}")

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
            document = json.loads(path.read_text())
        except FileNotFoundError:
            return
        except ValueError as error:  # only a crash of the node leaves it half written
            log_dropped(error)
            document = None
        if document is None or document["worker"]["boot"] != boot_id():
            path.unlink()  # the node has rebooted, so the tree is gone
            return
        if process_alive(**document["worker"]):
            if self._is_worker_overdue(document):
                os.kill(document["worker"]["pid"], signal.SIGKILL)  # it may hang; we can do the rest
        elif not document.get("gpu"):
            self._apply(path, document["job"])
        elif (
            path not in self._applying_in_threads
        ):  # GPUs may need minutes, for which no other tree must wait
            self._applying_in_threads.add(path)
            runtime.start_thread(self._apply_in_thread, path, document["job"], name="apply apart")

    def _is_worker_overdue(self, document: dict[str, Any]) -> bool:
        """Return whether the worker that wrote this `PreparedRecord` should have finished by now."""
        outcome = self._decisions.outcome(document["operation"])
        # Applying an outcome takes time: a source discards its tree, and GPUs get their memory back.
        patience = deadlines.DISCARD if outcome and document["role"] == "source" else deadlines.NETWORK
        gpu_seconds: float = document["gpu"]["seconds"] if outcome and document.get("gpu") else 0
        max_pause_at: float = document["due"]
        return runtime.monotonic() > max_pause_at + patience.total_seconds() + gpu_seconds

    def _apply_in_thread(self, path: Path, job: str) -> None:
        try:
            self._apply(path, job)
        except Exception as error:
            log_unexpected(error)
            self._warn_once(f"warning: the migration in {path} can't be finished yet: {error}")
        finally:
            self._applying_in_threads.remove(path)

    def _apply(self, path: Path, job: str) -> None:
        from cw_snapshot.coordinator.node.phases.migration.commit import (  # most agents never need it
            PreparedRecord,
            PreparedState,
        )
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
