"""Computes the interval between takes that costs a job the least time in pauses and in work lost to failures.
Pure.

After J. Young (1974) and J. Daly (2006): with a pause C and a mean time between failures M, the interval is
about sqrt(2 C M). The time that a restart needs does not affect it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

_MIN_DURABLE_MULTIPLE = 2.0
"""The shortest interval between takes, as a multiple of the time that a take needs until its snapshot is
durable. Storing a snapshot competes with the running job, so it must not go on all the time.
"""


@dataclass(frozen=True, slots=True)
class IntervalChoice:
    """The chosen interval between a job's takes, and a sentence for the user that explains it."""

    seconds: float
    why: str


def daly_interval(pause: float, mtbf: float) -> float:
    """Return the interval between takes that minimises the time lost to pauses and to repeating work after
    failures, by the formula of J. Daly (2006). All times are in seconds.
    """
    ratio = pause / (2 * mtbf)
    if ratio >= 1:
        return mtbf
    return math.sqrt(2 * pause * mtbf) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - pause


def lost_fractions(interval: float, pause: float, mtbf: float) -> tuple[float, float]:
    """Return the fractions of the job's time lost to pauses and to repeating work after failures."""
    return pause / interval, min(1.0, interval / 2 / mtbf)


def choose_interval(
    *,
    pause: float | None,
    durable: float,
    mtbf_per_node: float,
    nodes: int,
    least: float,
    most: float,
    unsaved_rate: float = 0.0,
) -> IntervalChoice:
    """Return the interval between a job's takes that costs it the least time, with a sentence that explains
    the choice. All times are in seconds.

    :param pause: how long a take pauses the job; None before the first take.
    :param durable: how long a take needs until its snapshot is durable.
    :param least, most: the shortest and the longest interval that the policy allows.
    :param unsaved_rate: how often in a second the job is preempted without a save.
    """
    if pause is None:
        return IntervalChoice(least, "the minimum, until a first take measures the pause")
    mtbf = mtbf_per_node / nodes
    ideal = daly_interval(pause, mtbf / (1 + unsaved_rate * mtbf))  # the two rates add up
    nodes_text = f"{nodes} nodes" if nodes > 1 else "1 node"
    why = f"a pause of {pause * 1e3:.0f} ms, one failure in {mtbf / 3600:.0f} h on {nodes_text}"
    if unsaved_rate:
        why += f", one preemption without a save in {1 / unsaved_rate / 3600:.1f} h"
    shortest_for_upload = _MIN_DURABLE_MULTIPLE * durable
    if ideal < shortest_for_upload and least < shortest_for_upload:
        ideal = min(shortest_for_upload, most)
        return IntervalChoice(
            ideal, f"{why}; not less than twice the {durable:.0f} s until a snapshot is durable"
        )
    if ideal < least:
        return IntervalChoice(least, f"{why} would give {ideal:.0f} s, less than `min`")
    if ideal > most:
        return IntervalChoice(most, f"{why} would give {ideal / 60:.0f} min, more than `max`")
    return IntervalChoice(float(round(ideal)), why)
