"""Finds when each job's newest recoverable snapshot was taken, from the records of this machine's takes."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records import operation_records as records


class RecoverableTakes:
    """Tracks the recoverable snapshots of this machine's takes. It reads a finished take's record
    only once.
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = records.operations_dir(state_dir)
        self._finished_takes: set[str] = set()
        self._newest: dict[str, float] = {}
        self._not_durable: set[str] = set()

    def not_durable(self) -> set[str]:
        """Return the snapshots that are recoverable from the caches but not yet durable in the store."""
        self._read_new_takes()
        return self._not_durable

    def newest(self) -> dict[str, float]:
        """Return when each job's newest recoverable snapshot was taken, in seconds since 1970.

        A take counts while it is still uploading, and also if its upload has failed.
        """
        self._read_new_takes()
        return self._newest

    def _read_new_takes(self) -> None:
        names = {path.name for path in self._folder.glob("*-take-*") if not records.is_node_part(path.name)}
        self._finished_takes &= names
        for name in names - self._finished_takes:
            with dropping(Exception):  # a damaged record may have any shape; the status page reports it
                self._read_take(name)

    def _read_take(self, name: str) -> None:
        record = records.read_record(self._folder / name)
        if not record:
            return
        if records.status_of(record) != records.RUNNING:
            self._finished_takes.add(name)
        recoverable = records.read_recoverable(self._folder / name)
        if recoverable:
            self._not_durable.add(recoverable["snapshot"])
            if record["outcome"] == "ok":
                self._not_durable.remove(recoverable["snapshot"])
            begun = datetime.fromisoformat(record["begun"]).timestamp()
            self._newest[record["job"]] = max(begun, self._newest.get(record["job"], 0.0))
