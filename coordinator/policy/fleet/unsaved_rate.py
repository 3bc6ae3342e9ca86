"""How often the fleet's jobs are preempted without a save. Each such preemption loses the work since the last
snapshot, as a node's failure does, so it shortens a computed interval (`schedule/interval.py`).

The leading runner computes the rate from the counted outcomes. The runners of pods read it from the store.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import msgspec

from cw_snapshot.coordinator.policy.fleet.view import FleetView
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome
from cw_snapshot.coordinator.records.outcome_totals import OutcomeTotals
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.store.typed import get_as

_KEY = "outcomes/unsaved-rate.json"
_OBSERVED_SECONDS = 24 * 3600


@dataclass(frozen=True, slots=True)
class _RateDocument:
    per_second: float
    version: Literal[1] = 1


def unsaved_rate(totals: OutcomeTotals, view: FleetView, now: float) -> float:
    """Return the last day's preemptions without a save, for each second of each job that can be preempted."""
    counts = totals.counts(since=now - _OBSERVED_SECONDS)
    unsaved = sum(count for (outcome, _), count in counts.items() if outcome == JobOutcome.NOT_SAVED)
    exposed = sum(len(job.job_ids) for job in view.jobs if job.grace_seconds is not None)
    # With two digits, the starts and ends of a large fleet don't change every job's schedule all the time.
    return float(f"{unsaved / _OBSERVED_SECONDS / max(exposed, 1):.1e}")


def publish_rate(store: ClusterStore, per_second: float) -> None:
    document = msgspec.to_builtins(_RateDocument(per_second)) if per_second else None
    store.update(_KEY, lambda _: document)


def read_rate(store: ClusterStore) -> float:
    document = get_as(store, _KEY, _RateDocument)
    return document.per_second if document else 0.0
