"""Adds up the failures that jobs have survived, and estimates what that has saved. Pure.

Nobody can measure what a failure would have cost without cw-snapshot. So each recovery's measured cost is
compared with a stated baseline, in which the job restarts from a checkpoint of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from cw_snapshot.coordinator.records.recovery_history import PastRecovery

_HOUR = 3600.0


@dataclass(frozen=True, slots=True)
class RestartBaseline:
    """How jobs would come back without cw-snapshot."""

    checkpoint_seconds: float = _HOUR
    """The time between a job's own checkpoints."""
    restart_seconds: float = 600.0
    """The time from a failure to the first step of a new start."""

    def lost_seconds(self, recovery: PastRecovery) -> float:
        """Return what the failure would have cost. On average a failure undoes half an interval, but never
        more than the job has done.
        """
        return min(self.checkpoint_seconds / 2, recovery.worked_seconds) + self.restart_seconds


@dataclass(frozen=True, slots=True)
class Savings:
    """The sums over some recoveries. A saving is negative if they were slower than the baseline."""

    baseline: RestartBaseline
    failures_survived: int
    first_at: float | None
    """When the first of the recoveries ended, in seconds since 1970."""
    node_hours_lost: float
    node_hours_saved: float
    gpu_hours_lost: float
    gpu_hours_saved: float
    has_gpus: bool


def add_up(recoveries: Iterable[PastRecovery], baseline: RestartBaseline) -> Savings:
    """Return the sums. Each job counts with all its nodes and GPUs, since all wait for the recovery."""
    oldest_first = sorted(recoveries)
    hours_lost = [(recovery, recovery.lost_seconds / _HOUR) for recovery in oldest_first]
    hours_saved = [
        (recovery, baseline.lost_seconds(recovery) / _HOUR - hours) for recovery, hours in hours_lost
    ]
    return Savings(
        baseline,
        failures_survived=len(oldest_first),
        first_at=oldest_first[0].at if oldest_first else None,
        node_hours_lost=sum(recovery.nodes * hours for recovery, hours in hours_lost),
        node_hours_saved=sum(recovery.nodes * hours for recovery, hours in hours_saved),
        gpu_hours_lost=sum(recovery.gpus * hours for recovery, hours in hours_lost),
        gpu_hours_saved=sum(recovery.gpus * hours for recovery, hours in hours_saved),
        has_gpus=any(recovery.gpus for recovery in oldest_first),
    )
