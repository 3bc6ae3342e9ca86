"""Records of jobs on several nodes in a store that machines share.

The store has one value for each job, its *entry* (`JobEntry`). `JobDocuments` describes the methods.

A hold in the store expires, and its holder may wake up afterwards. So whoever gets a hold first writes a
random token into the job's entry and raises the epoch, and each later write checks that the token is still
there. The nodes refuse requests with an earlier epoch (coordinator/cluster/fencing.py). A restore makes one
more such checked write just before it changes files.

The folder `active-jobs/` is the index of the jobs that may run. A reader that finds a job unlocked and ended
deletes its key there, but only if the key still has the version that it had before those checks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from pathlib import Path, PurePosixPath

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs.storage.documents import (
    FOLDER,
    DocumentChange,
    DocumentKind,
    HoldKind,
    JobDocuments,
)
from cw_snapshot.coordinator.records.jobs.storage.entries import JobEntries
from cw_snapshot.coordinator.records.jobs.storage.packing import JobEntry
from cw_snapshot.coordinator.records.leader import require_term
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStore,
    ClusterStoreUnreachableError,
    Document,
    HoldLostError,
    StoreConflictError,
)
from cw_snapshot.errors import CwError

_INDEX = "active-jobs"
REBUILT_MARKS = "rebuilt-jobs"
"""The folder in which `cluster import` marks the records that it has rebuilt."""
_SWEEP = "job-expiry.json"
_ALL_JOBS = ""
"""Stands for a job's id where an outage concerns a listing of jobs."""
_HOLDS: tuple[HoldKind, ...] = ("returning", "lock")
_entries_of = cache(JobEntries)
"""Returns this process's one `JobEntries` for a store and a state directory."""


class SharedJobDocuments(JobDocuments):
    """The jobs in a shared store. A write fails if another process has taken over a hold of this object."""

    shared = True
    is_remote = True
    locks_expire = True

    def __init__(self, store: ClusterStore, state_dir: Path) -> None:
        self._entries = _entries_of(store, state_dir)
        self._tokens: dict[tuple[str, HoldKind], str] = {}
        """The token of each hold that this object has now, by job and kind of hold."""
        self._epochs: dict[str, int] = {}
        """The epoch of each job that this object holds."""
        self._outages: dict[str, ClusterStoreUnreachableError] = {}
        """By job or `_ALL_JOBS`, the store's error if the last read failed."""

    def _read(self, job: str) -> JobEntry:
        """Return a job's entry, or its local copy while the store is away. Note which it was for `outage`."""
        try:
            entry = self._entries.read(job)
        except ClusterStoreUnreachableError as error:
            copy = self._entries.last_read(job)
            if copy is None:
                raise
            self._outages[job] = error
            return copy
        self._outages.pop(job, None)
        return entry

    def _write(self, job: str, change: Callable[[JobEntry], JobEntry | None]) -> None:
        """Change a job's entry. Raise HoldLostError if one of our tokens is no longer in it."""

        def change_if_still_held(entry: JobEntry) -> JobEntry | None:
            for kind in _HOLDS:
                token = self._tokens.get((job, kind))
                if token and entry.holders.get(kind) != token:
                    raise HoldLostError(key=_hold_key(job, kind))
            return change(entry)

        self._entries.update(job, change_if_still_held)

    def get(self, job: str, kind: DocumentKind) -> Document | None:
        document = self._read(job).documents.get(kind)
        if not document:
            return document
        has_no_outcome = not document.get("verdict")
        if kind == "migration" and has_no_outcome:
            # This machine may have a newer form than the store; see `revise_migration`.
            return self._entries.copies.migration(job, document.get("operation")) or document
        return document

    def reading_ahead(self, jobs: Collection[str]) -> AbstractContextManager[None]:
        return self._entries.reading_ahead(jobs)

    def place(self, job: str, kind: DocumentKind) -> str:
        return self._entries.place(job)

    def update(self, job: str, kind: DocumentKind, change: DocumentChange) -> None:
        was_indexed = False

        def change_entry(entry: JobEntry) -> JobEntry:
            nonlocal was_indexed
            old = entry.documents.get(kind)
            new = change(old)
            if new is old:
                return entry
            job_may_run = kind == "record" and new and not new.get("stopped")
            if job_may_run:
                self._add_to_index(job)  # before the record, in case we die
                was_indexed = True
            merged = {**entry.documents, kind: new}
            documents = {name: document for name, document in merged.items() if document}
            changed_at = runtime.time() if kind == "record" else entry.changed
            return replace(entry, documents=documents, changed=changed_at)

        self._write(job, change_entry)
        if was_indexed:  # a reader may have dropped the job from the index before the record was written
            self.list_again([job])

    def revise_migration(self, job: str, migration: Document) -> None:
        """Save the migration on this machine, and send it to the store without waiting."""

        def revise_if_open(old: Document | None) -> Document | None:
            is_open = old and old.get("operation") == migration["operation"] and not old.get("verdict")
            return migration if is_open and old != migration else old

        def send() -> None:
            with dropping(CwError):  # it is written again with the outcome
                self.update(job, "migration", revise_if_open)

        self._entries.copies.save_migration(job, migration)
        runtime.start_thread(send, name="migration")

    def write_or_defer(self, write: Callable[[], None]) -> Callable[[], None]:
        return write  # a store that is away would take seconds to fail

    def forget(self, job: str) -> None:
        # The entry itself is deleted when the last hold on the job is released.
        self._write(job, lambda entry: replace(entry, documents={}))
        self.unlist(job, lambda: not self._read(job).documents)
        with dropping(CwError), self._entries.reaching() as store:
            store.update(f"{REBUILT_MARKS}/{job}.json", lambda _: None)

    def changed_at(self, job: str) -> float:
        return self._read(job).changed

    def names(self) -> list[str]:
        jobs = self._listing(FOLDER, lambda document: "record" in document)
        return sorted(self._entries.copies.jobs() if jobs is None else jobs)

    def _listing(self, folder: str, counts: Callable[[Document], bool] = lambda _: True) -> set[str] | None:
        """Return the ids of the jobs with a document in a folder of the store; None while that is away."""
        try:
            with self._entries.reaching() as store:
                keys = [key for key, stored in store.scan(folder) if counts(stored.document)]
        except ClusterStoreUnreachableError as error:
            self._outages[_ALL_JOBS] = error
            return None
        self._outages.pop(_ALL_JOBS, None)
        return {PurePosixPath(key).stem for key in keys}

    def claim_sweep(self, period: timedelta) -> bool:
        """Return True to only one of the agents and runners that ask in each period."""
        with dropping(ClusterStoreUnreachableError, StoreConflictError), self._entries.reaching() as store:
            last_sweep = store.get(_SWEEP)
            if (
                last_sweep is None
                or abs(runtime.time() - last_sweep.document.get("at", 0)) >= period.total_seconds()
            ):
                store.put(_SWEEP, {"at": runtime.time()}, last_sweep.version if last_sweep else None)
                return True
        return False

    # -- holds --------------------------------------------------------------------------

    @contextmanager
    def hold(self, job: str, kind: HoldKind) -> Iterator[None]:
        token = runtime.token_hex(8)

        def add_holder(entry: JobEntry) -> JobEntry:
            holders = {**entry.holders, kind: token}
            # A recovery whose hold has expired must not go on after we have worked on the job. Without its
            # token, its next write fails.
            has_foreign_recovery = "returning" in holders and (job, "returning") not in self._tokens
            overtakes_recovery = kind == "lock" and has_foreign_recovery
            if overtakes_recovery and not self.is_held(job, "returning"):
                del holders["returning"]
            return replace(entry, holders=holders)

        with ExitStack() as stack:
            with self._entries.reaching() as store:
                stack.enter_context(store.hold(_hold_key(job, kind), ""))
                # If a policy runner has started this command, `require_term` raises unless that runner still
                # leads the cluster. Only the first hold checks this: after it the job may be halfway stopped,
                # so the command must finish.
                if not self._tokens:
                    require_term(store)
            self._raise_epoch(job, above=0, change=add_holder)
            self._tokens[job, kind] = token
            stack.callback(self._release, job, kind)
            yield

    def _release(self, job: str, kind: HoldKind) -> None:
        """Forget a hold. If the job has neither documents nor another holder, also delete its entry."""
        token = self._tokens.pop((job, kind))

        def remove_holder(entry: JobEntry) -> JobEntry | None:
            if entry.documents or entry.holders.get(kind) != token:
                return entry
            other_holders = {name: other_token for name, other_token in entry.holders.items() if name != kind}
            is_needed = any(name in other_holders and self.is_held(job, name) for name in _HOLDS)
            return replace(entry, holders=other_holders) if is_needed else None

        last_entry = self._entries.last_read(job)
        if last_entry and "record" not in last_entry.documents:
            with dropping(CwError):
                self._entries.update(job, remove_holder)
        if not any(held_job == job for held_job, _ in list(self._tokens)):
            self._epochs.pop(job, None)

    @contextmanager
    def hold_for_take(self, job: str) -> Iterator[None]:
        with ExitStack() as stack:
            try:
                stack.enter_context(self.hold(job, "lock"))
            except ClusterStoreUnreachableError as error:
                log_dropped(error)
                # Each node locks its trees too, which keeps other machines' takes out.
                stack.enter_context(job_lock(self._entries.copies.folder / f"{job}.lock", job))
            yield

    def is_held(self, job: str, kind: HoldKind) -> bool:
        with dropping(ClusterStoreUnreachableError), self._entries.reaching() as store:
            return store.holder(_hold_key(job, kind)) is not None
        return True  # the store is away, so somebody may hold it

    def epoch(self, job: str) -> int:
        return self._epochs.get(job, 0)

    def hold_check(self, job: str) -> Callable[[], object]:
        return partial(self.confirm, job)

    def confirm(self, job: str, above: int = 0) -> int:
        if job in self._epochs:
            self._raise_epoch(job, above, lambda entry: entry)
        return self.epoch(job)

    def _raise_epoch(self, job: str, above: int, change: Callable[[JobEntry], JobEntry]) -> None:
        """In one write, apply `change` to a job's entry and give it a new epoch, higher than `above`."""
        epoch = 0

        def with_next_epoch(entry: JobEntry) -> JobEntry:
            nonlocal epoch
            # Using the clock keeps the epoch above those that nodes remember from a removed job of this id,
            # or from before the cluster had a store.
            epoch = max(entry.epoch + 1, above + 1, runtime.time_ns() // 1_000_000)
            return replace(change(entry), epoch=epoch)

        self._write(job, with_next_epoch)
        self._epochs[job] = epoch

    # -- outages ------------------------------------------------------------------------

    def is_current(self, job: str) -> bool:
        return not self.outage(job)

    def outage(self, job: str) -> ClusterStoreUnreachableError | None:
        return self._outages.get(job)

    def recorded_epoch(self, job: str) -> int:
        return self._read(job).epoch

    # -- the index ----------------------------------------------------------------------

    def candidates(self, has_ended: Callable[[str], bool]) -> set[str]:
        return self.listed()

    def listed(self) -> set[str]:
        index = self._listing(_INDEX)
        if index is None:
            return self._entries.copies.jobs()
        # Drop the local copies of the jobs that neither may run nor are held by us.
        self._entries.keep_only({*index, *self._epochs})
        return index

    def recent(self) -> set[str]:
        return self.listed()

    def _add_to_index(self, job: str) -> None:
        """Give a job's key in the index a new version, so that a reader who is about to drop it fails."""
        with self._entries.reaching() as store:
            store.update(f"{_INDEX}/{job}.json", lambda _: {"write": runtime.token_hex(8)})

    def list_again(self, jobs: Iterable[str]) -> None:
        with dropping(CwError):
            for job in jobs:
                self._add_to_index(job)

    def unlist(self, job: str, is_over: Callable[[], bool]) -> None:
        with dropping(CwError), self._entries.reaching() as store:
            # Read the key's version first. If the job starts after the checks below, the deletion fails.
            key = f"{_INDEX}/{job}.json"
            index_document = store.get(key)
            is_starting = (job, "lock") not in self._tokens and self.is_held(job, "lock")
            if not index_document or is_starting:
                return
            # In an outage, `is_over` has only read this machine's copy, which may be out of date.
            if is_over() and not self.outage(job):
                store.put(key, None, index_document.version)


def _hold_key(job: str, kind: str) -> str:
    return f"{FOLDER}/{job}.{kind}"
