"""Samples of a run's counters, from which their growth over any recent period is read."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from operator import itemgetter

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.protocol.messages.probes import (
    HISTORY_SECONDS,
)

STEP = 1.0
EARLY_STEP = 0.25
EARLY_SECONDS = 30.0
"""Samples are `STEP` seconds apart, but `EARLY_STEP` in these first seconds, in which routes become known."""


class TotalsHistory:
    """Keeps the recent samples, and all early ones: a whole run is counted from one of those.

    :param totals: returns the present counters, with a row for each flow.
    """

    def __init__(self, totals: Callable[[], NDArray[np.uint32]], now: float) -> None:
        self._totals = totals
        self._started_at = now
        self._early = [(now, totals())]
        self._recent = deque(self._early, HISTORY_SECONDS + 1)

    def sample(self, now: float) -> None:
        """Keep the present counters, if a sample is due."""
        last_early_at, _ = self._early[-1]
        if now - self._started_at < EARLY_SECONDS and now - last_early_at >= EARLY_STEP:
            self._early.append((now, self._totals()))
        last_sample_at, _ = self._recent[-1]
        if now - last_sample_at >= STEP:
            self._recent.append((now, self._totals()))

    def growth(self, ages: Sequence[int], since: float, now: float) -> list[list[int]]:
        """Return by how much each column has grown after `since`, or within a flow's age in milliseconds."""
        totals = self._totals()
        samples = sorted([*self._early, *self._recent, (math.inf, totals)], key=itemgetter(0))
        start_rows = []
        for row, age in enumerate(ages):
            start = since if age < 0 else max(since, now - age / 1e3)
            _, totals_at_start = samples[bisect_left(samples, start, key=itemgetter(0))]
            start_rows.append(totals_at_start[row])
        columns: list[list[int]] = (totals - np.array(start_rows)).T.tolist()
        return columns
