"""The list of past recoveries in the cluster store, from which the savings are added up.

The records of operations can't serve for that: a policy's takes push a recovery's record out within days.
Format: docs/internals/operations.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.interface import ClusterStore, Document

KEY = "recoveries/history.json"
SCHEMA = "cw-snapshot/recovery-history/1"
KEPT = 1000
"""How many of the newest recoveries are kept, so that the list fits into one document."""


@dataclass(frozen=True, slots=True, order=True)
class PastRecovery:
    """A successful recovery, and what the failure cost the job."""

    at: float
    """When the recovery ended, in seconds since 1970."""
    job: str
    nodes: int
    gpus: int
    """0 for a job without GPUs, or if no durable snapshot could tell their number."""
    worked_seconds: float
    """The time from the job's first start to the failure."""
    lost_seconds: float
    """The time for which the job was down, plus the work that it had to do again."""


def read_recoveries(store: ClusterStore) -> list[PastRecovery]:
    """Return the recorded recoveries, oldest first.

    :raises StateDamagedError, ClusterStoreUnreachableError: the list can't be read.
    """
    found = store.get(KEY)
    return _parse(found.document if found else None)


def add_recoveries(store: ClusterStore, recoveries: Iterable[PastRecovery]) -> None:
    """Add the recoveries that the list lacks, and drop all but the newest `KEPT`."""
    new = set(recoveries)

    def with_new(document: Document | None) -> Document:
        kept = sorted(new.union(_parse(document)))[-KEPT:]
        return {"schema": SCHEMA, "recoveries": [asdict(recovery) for recovery in kept]}

    store.update(KEY, with_new)


def _parse(document: Document | None) -> list[PastRecovery]:
    if document is None:
        return []
    try:
        if document["schema"] != SCHEMA:
            raise ValueError(f"its schema is {document['schema']}")
        return [
            PastRecovery(
                float(row["at"]),
                str(row["job"]),
                int(row["nodes"]),
                int(row["gpus"]),
                float(row["worked_seconds"]),
                float(row["lost_seconds"]),
            )
            for row in document["recoveries"]
        ]
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise StateDamagedError(path=KEY, why=str(error)) from error
