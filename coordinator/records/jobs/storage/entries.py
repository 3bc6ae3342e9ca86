"""Reading and replacing jobs' entries in a shared store, with their parts and their local copies.

An entry is the one document that the store has for a job. Its large fields are stored under keys of their
own, as parts (see `packing`). This machine keeps a copy of both, for outages (see `last_read`).

A writer deletes the parts that the entry does not name, which also removes those of a writer that died. A
reader that misses a part reads the entry again.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.jobs.storage.documents import FOLDER
from cw_snapshot.coordinator.records.jobs.storage.last_read import LastReadCopies
from cw_snapshot.coordinator.records.jobs.storage.packing import JobEntry, PackedEntry, pack, unpack
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStore,
    ClusterStoreUnreachableError,
    StoreConflictError,
)

_RETRY_SECONDS = 5.0
"""For how long after a failed call the store is not asked again. A command makes many calls, and each would
take seconds to fail.
"""
_NOTHING = PackedEntry()
"""The empty entry, which stands for a job that the store does not have."""


class JobEntries:
    """The entries of all jobs in one store. The threads of a process share one object."""

    def __init__(self, store: ClusterStore, state_dir: Path) -> None:
        self.store = store
        self.copies = LastReadCopies(state_dir, store.name)
        self._newest: dict[str, PackedEntry] = {}
        """The last entry seen of each running job, so that its parts are read and decompressed once."""
        self._failure: tuple[float, ClusterStoreUnreachableError] | None = None
        """The monotonic time and the error of the last call that did not reach the store."""

    @contextmanager
    def reaching(self) -> Iterator[ClusterStore]:
        """Yield the store for a block of calls, and remember if they fail to reach it. For `_RETRY_SECONDS`
        after such a failure, raise that error again without running the block.
        """
        error = self._recent_failure()
        if error:
            raise copy.copy(error)
        try:
            yield self.store
        except ClusterStoreUnreachableError as error:
            if not self._recent_failure():
                self._failure = runtime.monotonic(), copy.copy(error)
            raise

    def _recent_failure(self) -> ClusterStoreUnreachableError | None:
        failure = self._failure
        if failure is None:
            return None
        failed_at, error = failure
        return error if runtime.monotonic() < failed_at + _RETRY_SECONDS else None

    def place(self, job: str) -> str:
        return f"{_key(job)} in {self.store.name}"

    def read(self, job: str) -> JobEntry:
        """Return a job's entry from the store; an empty one if it has none."""
        with self.reaching():
            packed, _ = self._read(job)
            return packed.entry

    def reading_ahead(self, jobs: Collection[str]) -> AbstractContextManager[None]:
        return nullcontext() if self._recent_failure() else self.store.reading_ahead([*map(_key, jobs)])

    def last_read(self, job: str) -> JobEntry | None:
        """Return a job's entry without asking the store: the copy on disk, or else the one in memory."""
        packed = self.copies.load(job, self._newest.get(job, _NOTHING)) or self._newest.get(job)
        return packed.entry if packed else None

    def keep_only(self, jobs: Collection[str]) -> None:
        """Drop the copies of all other jobs."""
        self.copies.keep_only(jobs)
        for job in set(self._newest).difference(jobs):
            self._newest.pop(job, None)

    def update(self, job: str, change: Callable[[JobEntry], JobEntry | None]) -> None:
        """Replace a job's entry by `change(entry)`. If `change` returns its argument, nothing is written. If
        it returns None, the entry is deleted.

        The order is: list the stored parts, write the new parts, replace the entry, and delete the listed
        parts that it does not name. One of those may have just been added by another writer. Deleting it is
        safe: that writer has read the entry before we replaced it, so its own write will fail.
        """
        with self.reaching() as store:
            while True:
                old, version = self._read(job)
                entry = change(old.entry)
                if entry is old.entry:
                    return
                if entry is None and version is None:  # there is nothing to delete
                    return

                new = pack(entry, old) if entry else _NOTHING
                parts_change = entry is None or new.parts.keys() != old.parts.keys()
                stored_parts = store.list(_parts_folder(job)) if parts_change else {}
                for name in new.parts.keys() - old.parts.keys():
                    with dropping(StoreConflictError):  # only our own write can have this name
                        store.put(_part_key(job, name), {"zstd": new.parts[name]}, None)
                with dropping(StoreConflictError):
                    store.put(_key(job), new.document or None, version)
                    break
        self._remember(job, new)

        with dropping(ClusterStoreUnreachableError), self.reaching() as store:
            for key in stored_parts.keys() - {_part_key(job, name) for name in new.parts}:
                with dropping(StoreConflictError):
                    store.put(key, None, stored_parts[key].version)

    def _read(self, job: str) -> tuple[PackedEntry, str | None]:
        """Return a job's entry and its version in the store; an empty entry and None if there is none."""
        unreadable_version = None
        while True:
            stored = self.store.get(_key(job))
            if not stored:
                break
            before = self._newest.get(job, _NOTHING)
            try:
                packed = unpack(stored.document, partial(self._read_part, job), before)
            except ValueError as error:
                # A writer may just have replaced the entry and deleted its parts. So the entry counts as
                # damaged only if the same version fails twice.
                if stored.version == unreadable_version:
                    raise StateDamagedError(path=self.place(job), why=str(error)) from error
                unreadable_version = stored.version
            else:
                self._remember(job, packed)
                return packed, stored.version
        self._remember(job, _NOTHING)
        return _NOTHING, None

    def _read_part(self, job: str, name: str) -> str:
        stored = self.store.get(_part_key(job, name))
        if stored is None:
            raise ValueError(f"its part {name} is missing")
        return str(stored.document["zstd"])

    def _remember(self, job: str, packed: PackedEntry) -> None:
        """Update the copies of a job's entry in memory and on disk. `_NOTHING` deletes them."""
        before = self._newest.get(job)
        if packed.document:
            self._newest[job] = packed
        else:
            self._newest.pop(job, None)
        has_changed = before is None or before.document != packed.document
        if has_changed or not self.copies.has(job):
            self.copies.save(job, packed)


def _key(job: str) -> str:
    return f"{FOLDER}/{job}.json"


def _parts_folder(job: str) -> str:
    return f"job-parts/{job}.parts"


def _part_key(job: str, name: str) -> str:
    return f"{_parts_folder(job)}/{name}.json"
