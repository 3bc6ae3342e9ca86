"""Two clocks: the wall clock, which can be set, and a monotonic one."""

from __future__ import annotations

from typing import NamedTuple

from cw_snapshot.coordinator.host import runtime


class Instant(NamedTuple):
    """One instant on both the wall clock and the monotonic clock."""

    wall: float
    """Seconds since 1970, UTC. May jump in either direction."""
    ticks: float
    """The monotonic time (CLOCK_BOOTTIME): seconds since boot, including suspend. It can't be set."""

    @classmethod
    def now(cls) -> Instant:
        return cls(runtime.time(), runtime.boottime())

    def ticks_at(self, wall: float) -> float:
        """Convert a wall-clock time to monotonic time, assuming that nobody sets the clock."""
        return self.ticks + wall - self.wall

    def wall_at(self, ticks: float) -> float:
        return self.wall + ticks - self.ticks
