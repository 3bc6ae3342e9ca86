"""This machine's copies of what it has last read or written of running jobs, for an outage of the store.

They are never written back. No method fails: a full disk must not fail a command whose store works.

`JOB.json` is a copy of the job's *entry*, which is all that the cluster store has about it (see `packing`).
`JOB.move` is the newest form of a migration that this machine coordinates.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, TypedDict

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json
from cw_snapshot.coordinator.records.jobs.storage.packing import PackedEntry, unpack
from cw_snapshot.coordinator.records.store.interface import Document
from cw_snapshot.errors import CwError

LAST_READ = "last-read"
_write_lock = runtime.new_lock()
"""Serializes writes, because `write_json` uses the same temporary file in all threads of a process."""


class _EntryCopyJson(TypedDict):
    store: str
    document: Document
    parts: Mapping[str, str]


class LastReadCopies:
    """The files `JOB.json` and `JOB.move` in the state directory's folder `last-read`.

    :param store: the store's name. Copies from another store are ignored.
    """

    def __init__(self, state_dir: Path, store: str) -> None:
        self.folder = state_dir / LAST_READ
        self._store = store

    def has(self, job: str) -> bool:
        return (self.folder / f"{job}.json").exists()

    def jobs(self) -> set[str]:
        return {path.stem for path in self.folder.glob("*.json")}

    def load(self, job: str, before: PackedEntry) -> PackedEntry | None:
        """Return the copy of a job's entry; None if there is none, or it is damaged.

        :param before: an earlier form of the entry, whose large fields need not be decompressed again.
        """
        with dropping(CwError, KeyError, TypeError, ValueError):
            copy: _EntryCopyJson = read_json(self.folder / f"{job}.json")
            if copy["store"] == self._store:
                return unpack(copy["document"], copy["parts"].__getitem__, before)
        return None

    def save(self, job: str, packed: PackedEntry) -> None:
        """Keep a job's entry, or delete its copy if the job is stopped or removed."""
        record = packed.entry.documents.get("record")
        if record is None or record.get("stopped"):
            self._delete(job)
        else:
            copy: _EntryCopyJson = {"store": self._store, "document": packed.document, "parts": packed.parts}
            self._write(f"{job}.json", copy)

    def keep_only(self, jobs: Collection[str]) -> None:
        for job in self.jobs().difference(jobs):
            self._delete(job)

    def save_migration(self, job: str, migration: Document) -> None:
        """Keep the final form of this machine's migration, which the store may not get in time."""
        self._write(f"{job}.move", migration)

    def migration(self, job: str, operation: object) -> Document | None:
        """Return what :meth:`save_migration` has kept of an operation."""
        with dropping(CwError):
            migration = read_json(self.folder / f"{job}.move")
            if isinstance(migration, dict) and migration.get("operation") == operation:
                return migration
        return None

    def _write(self, name: str, document: Any) -> None:
        with _write_lock, dropping(OSError, CwError):
            write_json(make_private_dir(self.folder) / name, document, durable=False)

    def _delete(self, job: str) -> None:
        with dropping(OSError):
            for suffix in ("move", "json"):
                (self.folder / f"{job}.{suffix}").unlink(missing_ok=True)
