"""Chooses among saves that compete for one repository, so that as much work as possible is saved.

If 200 saves divide a slow store evenly, all miss their deadlines. Nobody knows the store's bandwidth
beforehand, so all saves begin at once, and the sum of their rates is that bandwidth. Those that would save
the least work for their share of it are then given up, and their jobs get their signals early.

Invariant: a save that is on time at its present rate is never given up.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

_USABLE_SHARE = 0.9
"""The part of the bandwidth that is given out. The rest covers the commits, and the time until the saves that
are given up have stopped uploading.
"""


@dataclass(frozen=True, slots=True)
class SaveProgress:
    """One save's report. Times are seconds since 1970."""

    job: str
    at: float
    bytes_left: int
    """0 once the save has ended. Its rate then counts as bandwidth that the others are about to get."""
    bytes_per_second: float
    give_up_at: float
    work: float
    """The work that is lost without this save: seconds since the last snapshot, times GPUs or tasks."""

    @property
    def needed_rate(self) -> float:
        if not self.bytes_left:
            return 0.0
        seconds_left = self.give_up_at - self.at
        return self.bytes_left / seconds_left if seconds_left > 0 else math.inf

    @property
    def is_late(self) -> bool:
        return self.needed_rate > self.bytes_per_second


def saves_to_give_up(saves: Collection[SaveProgress]) -> set[str]:
    """Return the jobs whose saves are to end now. Each saver computes this from the same reports."""
    free_rate = _USABLE_SHARE * sum(save.bytes_per_second for save in saves)
    free_rate -= sum(save.needed_rate for save in saves if not save.is_late)
    late_saves = [save for save in saves if save.is_late]
    late_saves.sort(key=lambda save: (-save.work / save.needed_rate, save.job))

    given_up = []
    for save in late_saves:
        if save.needed_rate <= free_rate:
            free_rate -= save.needed_rate
        else:
            given_up.append(save.job)
    # If no late save would gain, the best one goes on until its deadline: its rate may still rise.
    helps_nobody = len(given_up) == len(late_saves)
    return set(given_up[1:] if helps_nobody else given_up)
