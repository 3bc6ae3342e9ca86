"""Computes when checkpoints that a job writes itself would cost less than snapshots. Pure.

They hold only weights and optimizer state, but we assume that the job waits until they are written. Neither
side is charged for restarting.
"""

from __future__ import annotations

from dataclasses import dataclass

from cw_snapshot.coordinator.policy.config.model import OptimalInterval
from cw_snapshot.coordinator.policy.schedule.interval import daly_interval, lost_fractions

FORMULA = "pause / interval + (interval / 2 + durable) / mtbf"
_HALVINGS = 60


@dataclass(frozen=True, slots=True)
class CheckpointComparison:
    """The time that snapshots cost a job, and the duration and size at which checkpoints written by its own
    training code would cost as much.
    """

    pause_seconds: float
    interval_seconds: float
    durable_seconds: float
    mtbf_seconds: float
    seen_bytes: int
    cost: float
    """The fraction of the job's time that is lost to the pauses of takes and to repeating work after
    failures.
    """
    break_even_seconds: float
    break_even_bytes: int | None
    """The size at which checkpoints that the job writes itself would cost as much time as snapshots, if
    written as fast as snapshots are stored. None if that rate is unknown.
    """


def compare_with_checkpoints(
    wanted: OptimalInterval, *, pause: float, interval: float, durable: float, mtbf: float, seen_bytes: int
) -> CheckpointComparison:
    """Find the checkpoint duration at which a job's own checkpoints cost as much as its snapshots.

    Times are in seconds. The checkpoints get their own best interval within the bounds of `wanted`.
    """
    ours = _lost_fraction(pause, interval, durable, mtbf)
    least, most = wanted.least.total_seconds(), wanted.most.total_seconds()
    cheaper, dearer = 0.0, ours * most
    for _ in range(_HALVINGS):
        own = (cheaper + dearer) / 2
        if _lost_fraction(own, min(max(daly_interval(own, mtbf), least), most), own, mtbf) < ours:
            cheaper = own
        else:
            dearer = own
    size = round(cheaper * seen_bytes / (durable - pause)) if seen_bytes and durable > pause else None
    return CheckpointComparison(pause, interval, durable, mtbf, seen_bytes, ours, cheaper, size)


def _lost_fraction(pause: float, interval: float, durable: float, mtbf: float) -> float:
    return sum(lost_fractions(interval, pause, mtbf)) + durable / mtbf
