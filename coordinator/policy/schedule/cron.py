"""Computes when a cron expression next matches, in a given time zone. Pure.

The library cronsim handles daylight saving time as Debian's cron does. A fixed time that is skipped in spring
matches right after the gap. One that occurs twice in autumn matches only the first time. A schedule of every
hour or minute (`*`) keeps its interval.
"""

from __future__ import annotations

from datetime import datetime
from functools import lru_cache
from typing import NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

_MINUTE = 60


class Cron(NamedTuple):
    """A cron expression (minute, hour, day of month, month, day of week), and the time zone in which it is
    read.
    """

    expression: str
    zone: str = "UTC"
    """The time zone, as a name from the tz database."""

    def next_after(self, wall: float) -> float:
        """Return the next matching time, in seconds since 1970.

        :raises ValueError: there is none in 50 years, or the expression is invalid.
        """
        # Times are whole minutes, so all calls within a minute get the same answer. A thousand jobs with one
        # policy make a thousand calls.
        return _after(self.expression, self.zone, int(wall // _MINUTE) * _MINUTE)


@lru_cache(maxsize=4096)
def _after(expression: str, zone: str, wall: int) -> float:
    if len(expression.split()) != 5:
        raise ValueError(
            f"{expression!r} does not have 5 fields: minute, hour, day of month, month, day of week"
        )
    try:
        times = CronSim(expression, datetime.fromtimestamp(wall, ZoneInfo(zone)))
    except CronSimError as error:
        raise ValueError(f"{expression!r} is not a cron expression: {error}") from error
    for match in times:
        # In a repeated hour, cronsim starts from the first occurrence.
        if match.timestamp() > wall:
            return match.timestamp()
    raise ValueError(f"{expression!r} never comes")
