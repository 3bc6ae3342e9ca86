"""Records of jobs on several nodes in the state directory. `JobDocuments` describes the methods."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.index import backfill
from cw_snapshot.coordinator.records.jobs.index.entries import JobIndex
from cw_snapshot.coordinator.records.jobs.storage.documents import (
    FOLDER,
    DocumentChange,
    DocumentKind,
    HoldKind,
    JobDocuments,
)
from cw_snapshot.coordinator.records.liveness import lock_is_held
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.records.store.interface import Document, StoreConflictError

_SUFFIXES = {"record": "json", "migration": "move"}


class DirectoryJobDocuments(JobDocuments):
    """A job has its record in `JOB.json`, an unfinished migration in `JOB.move`, and the lock files
    `JOB.lock` and `JOB.returning` (see `HoldKind`).
    """

    def __init__(self, state_dir: Path) -> None:
        self._store = DirectoryStore(state_dir)
        self._folder = state_dir / FOLDER
        self._index = JobIndex(state_dir, FOLDER, durable=True)

    def get(self, job: str, kind: DocumentKind) -> Document | None:
        stored = self._store.get(_key(job, kind))
        return stored.document if stored else None

    def place(self, job: str, kind: DocumentKind) -> str:
        return str(self._store.path(_key(job, kind)))

    def update(self, job: str, kind: DocumentKind, change: DocumentChange) -> None:
        key = _key(job, kind)
        while True:  # until no other writer comes between our read and our write
            stored = self._store.get(key)
            old = stored.document if stored else None
            new = change(old)
            if new is old:
                return
            with dropping(StoreConflictError), ExitStack() as stack:
                job_may_run = kind == "record" and new and not new.get("stopped")
                if job_may_run:
                    stack.enter_context(self._index.adding(job))
                self._store.put(key, new, stored.version if stored else None)
                return

    def forget(self, job: str) -> None:
        for suffix in ("move", "json", "returning", "lock"):
            (self._folder / f"{job}.{suffix}").unlink(missing_ok=True)

    def changed_at(self, job: str) -> float:
        return self._store.path(_key(job, "record")).stat().st_mtime

    def names(self) -> list[str]:
        return sorted(path.stem for path in self._folder.glob("*.json")) if self._folder.is_dir() else []

    @contextmanager
    def hold(self, job: str, kind: HoldKind) -> Iterator[None]:
        with self._store.hold(f"{FOLDER}/{job}.{kind}"):
            yield

    def is_held(self, job: str, kind: HoldKind) -> bool:
        return bool(lock_is_held(self._folder / f"{job}.{kind}"))

    def candidates(self, has_ended: Callable[[str], bool]) -> set[str]:
        return backfill.backfill_index(self._index, self._folder, ".json", has_ended) | self.listed()

    def listed(self) -> set[str]:
        return set(self._index.entries())

    def recent(self) -> set[str]:
        return self._index.recent()

    def list_again(self, jobs: Iterable[str]) -> None:
        self._index.add_missing(jobs)

    def unlist(self, job: str, is_over: Callable[[], bool]) -> None:
        self._index.drop(job, self._index.entries().get(job, ()), is_over)


def _key(job: str, kind: DocumentKind) -> str:
    return f"{FOLDER}/{job}.{_SUFFIXES[kind]}"
