"""Computes when checkpoints that a job's training code writes would cost less time than our snapshots. Pure.

Such checkpoints hold only weights and optimizer state, but we assume that the job waits until they are
written. The time to restart after a failure is left out for both.
"""

from __future__ import annotations

from dataclasses import dataclass

from cw_snapshot.coordinator.policy.config.model import OptimalInterval
from cw_snapshot.coordinator.policy.schedule.interval import daly_interval, lost_fractions

FORMULA = "pause / interval + (interval / 2 + durable) / mtbf"
_BISECTION_STEPS = 60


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
    optimal: OptimalInterval, *, pause: float, interval: float, durable: float, mtbf: float, seen_bytes: int
) -> CheckpointComparison:
    """Find how long a checkpoint written by the job's training code may take, to cost the job as much time as
    our snapshots do.

    Times are in seconds. Such checkpoints are assumed to be written at the interval that is best for them,
    within the policy's shortest and longest interval (`optimal`).

    :param durable: how long a take needs until its snapshot is durable.
    :param mtbf: the job's mean time between failures.
    :param seen_bytes: the memory that the last take has read; 0 if unknown.
    """
    snapshot_cost = _lost_fraction(pause, interval, durable, mtbf)
    least = optimal.least.total_seconds()
    most = optimal.most.total_seconds()

    # Bisect: a checkpoint that takes `low` seconds costs less than snapshots, and one of `high` does not.
    low = 0.0
    high = snapshot_cost * most
    for _ in range(_BISECTION_STEPS):
        write_seconds = (low + high) / 2
        checkpoint_interval = min(max(daly_interval(write_seconds, mtbf), least), most)
        if _lost_fraction(write_seconds, checkpoint_interval, write_seconds, mtbf) < snapshot_cost:
            low = write_seconds
        else:
            high = write_seconds

    break_even_bytes = None
    if seen_bytes and durable > pause:
        upload_seconds = durable - pause
        break_even_bytes = round(low * seen_bytes / upload_seconds)
    return CheckpointComparison(
        pause, interval, durable, mtbf, seen_bytes, snapshot_cost, low, break_even_bytes
    )


def _lost_fraction(pause: float, interval: float, durable: float, mtbf: float) -> float:
    return sum(lost_fractions(interval, pause, mtbf)) + durable / mtbf
