"""Time limits for the phases of a take and a restore, and the measured times of the pause."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import timedelta

GPU_UNLOCK_LIMIT = timedelta(seconds=30)
"""The time limit for the driver to unblock a restored job's GPU calls, after the job's memory has been copied
back to the GPUs.
"""


def gpu_copy_limit(nbytes: int, seconds_per_byte: float = 0.0) -> timedelta:
    """Return the time limit for copying `nbytes` from the GPUs to the host, or back. It is a minute plus
    twice the expected time, at about the slowest rate that users report (1.1 GB/s), or at the measured rate
    if that is slower.

    :param seconds_per_byte: the time that earlier takes needed to copy a byte to the host and back.
    """
    return timedelta(seconds=60 + nbytes * 2 * max(1e-9, seconds_per_byte))


@dataclass(frozen=True, slots=True)
class TakeLimits:
    """How long each phase of a take may take."""

    open: timedelta
    """The limit for preparations before the pause, such as starting criu."""
    stop: timedelta
    """The limit for all threads of the tree to stop."""
    skeleton: timedelta
    shadow: timedelta
    hold: timedelta
    """The longest time for which criu keeps the tasks stopped while we copy the pages of processes that got
    no shadow.
    """
    give_up: timedelta
    """How long criu may take to abort cleanly before it is killed."""
    pause: timedelta | None
    """The limit for the whole pause, from the first SIGSTOP; the take aborts after it. None if the job is to
    be killed after the take instead of resumed (`take --stop`).
    """
    gpu_seconds_per_byte: float = 0.0
    """Seconds to copy one byte of GPU memory to the host and back, as measured in earlier takes."""


@dataclass(frozen=True, slots=True)
class RestoreLimits:
    """How long each phase of a restore may take."""

    skeleton: timedelta
    go: timedelta
    """The limit for each of the other waits, such as for criu to finish."""


@dataclass(slots=True)
class PauseTimes:
    """Seconds after the first SIGSTOP at which each point of the pause was reached."""

    begin: float = 0.0
    """CLOCK_MONOTONIC of the first SIGSTOP."""
    stopped: float = 0.0
    frozen: float = 0.0
    """Seconds into the pause at which criu had taken hold of the stopped tasks."""
    dumped: float = 0.0
    read: float = 0.0
    """Seconds into the pause at which we had finished reading the files and memory mappings that must be read
    while the job is stopped.
    """
    shadowed: float = 0.0
    went: float = 0.0
    """Seconds into the pause at which the job was resumed."""

    def mark(self, name: str) -> None:
        """Record that the pause has now reached the point `name`, one of the fields."""
        setattr(self, name, time.monotonic() - self.begin)

    def remaining(self, pause: timedelta) -> timedelta:
        """Return how much is left of a pause whose limit is `pause`."""
        return max(pause - timedelta(seconds=time.monotonic() - self.begin), timedelta())

    def to_json(self) -> dict[str, float]:
        names = ("stopped", "frozen", "dumped", "read", "shadowed", "went")
        return {name: round(getattr(self, name), 6) for name in names}
