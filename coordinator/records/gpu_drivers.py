"""Stores what takes have done with each GPU driver and model (`protocol/lifecycle/gpu_drivers.py`)."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import DriverRecord
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.store.interface import ClusterStore, Document
from cw_snapshot.coordinator.records.store.typed import list_as, parse_as

_FOLDER = "outcomes/drivers"
_IN_USE_SECONDS = 24 * 3600
LIFTING = (
    "change the driver; or pass `cw-snapshot gpu-check` on a drained node of that kind, and store its "
    "verdict with `gpu-check --store`"
)
"""What lets takes go on."""


def key_of(kind: str, suffix: str = "json") -> str:
    """Return the key of a kind's record, or of its hold with this suffix."""
    return f"{_FOLDER}/{digest(kind)}.{suffix}"


def change_driver(
    store: ClusterStore, kind: str, edit: Callable[[DriverRecord], DriverRecord]
) -> DriverRecord:
    """Edit a kind's record, and return it. Nothing is written if the edit changes nothing."""
    key = key_of(kind)

    def parse(document: Document | None) -> DriverRecord:
        return parse_as(key, document, DriverRecord) if document else DriverRecord(kind)

    def edit_document(document: Document | None) -> Document | None:
        record = parse(document)
        edited = edit(record)
        return document if edited == record else dict(msgspec.to_builtins(edited))

    return parse(store.update(key, edit_document))


def stopped_drivers(store: ClusterStore, now: float) -> list[DriverRecord]:
    """Return the kinds that have harmed or refused a job within the last day, and still stop takes."""
    return [
        record
        for record in list_as(store, _FOLDER, DriverRecord).values()
        if (record.harms or record.confirmation) and now - record.refused_at < _IN_USE_SECONDS
    ]


def warning_of(record: DriverRecord) -> str:
    """Return a stopped kind's line for `cluster status`."""
    harm = record.confirmation or max(record.harms.values(), key=lambda harm: harm.at)
    whose = "no job is" if record.confirmation else f"no job of {', '.join(sorted(record.harms))} is"
    return (
        f"{whose} taken with {record.kind}: a take has ended {harm.job} on {harm.node}. "
        f"{harm.evidence} Fix: {LIFTING}. This warning ends a day after the last refused take"
    )
