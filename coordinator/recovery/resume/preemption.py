"""Wait for a preemption notice, and report whether the grace period is long enough."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TypeVar

from cw_snapshot.coordinator.config.settings import parse_duration
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.recovery.saving.retries import save_for_preemption
from cw_snapshot.errors import UsageError

T = TypeVar("T")

_POLL_INTERVAL = timedelta(milliseconds=200)
"""How often, while waiting for a preemption notice, to check whether the job still runs, and whether the
notice's signal was delivered to another thread.
"""
_FIRST_FORECAST = timedelta(seconds=10)
"""The first delay before we estimate again whether a take would fit into the grace period of a preemption.
Jobs grow, mostly in their first minutes.
"""
_MAX_FORECAST_INTERVAL = timedelta(minutes=5)
"""The longest interval between two estimates of whether a take would fit into the grace period of a
preemption. The interval doubles until it gets here.
"""
_ALLOWED_SIGNALS = ("USR1", "USR2", "TERM", "HUP", "INT", "XCPU")


def grace_forecast(expected: float | None, grace: timedelta) -> tuple[bool, str]:
    """Return whether a snapshot would be durable within the grace period, and a message that says so.

    :param expected: seconds until it is durable; None if unknown.
    """
    period = grace.total_seconds()
    if expected is None:
        return (
            True,
            "how long a snapshot takes is not known before the first take; the notice period is "
            f"{period:.0f} s",
        )
    if expected <= period:
        return True, f"a snapshot needs about {expected:.0f} s of the notice period of {period:.0f} s"
    return False, (
        f"warning: a snapshot needs about {expected:.0f} s, but the notice period is {period:.0f} s: the "
        "snapshot would come too late. Also take snapshots on a schedule: less work is then lost, and "
        "the last take has less data to upload"
    )


@dataclass(frozen=True, slots=True)
class PreemptionNotice:
    """A signal that announces that the node will be taken away after a grace period.

    :param log: receives messages for the user.
    """

    number: signal.Signals
    grace: timedelta
    log: Callable[[str], None]
    _arrived: runtime.Event = field(default_factory=runtime.new_event)

    @classmethod
    def parse(cls, name: str, grace: str, log: Callable[[str], None]) -> PreemptionNotice:
        """Build a notice from the name of its signal, such as `USR1`, and its grace period, such as `60s`.

        :raises UsageError: a value is invalid.
        """
        short_name = name.upper().removeprefix("SIG")
        if short_name not in _ALLOWED_SIGNALS:
            raise UsageError(
                what=f"{name!r} is not a signal to wait for; use one of {', '.join(_ALLOWED_SIGNALS)}"
            )
        try:
            return cls(signal.Signals[f"SIG{short_name}"], parse_duration(grace), log)
        except ValueError as error:
            raise UsageError(what=f"--notice-period: {error}") from error

    def listen(self) -> None:
        """Install a handler that records the arrival of the preemption signal, which would otherwise end this
        process. The signal may then come before :meth:`wait` is called, or repeatedly.
        """
        signal.signal(self.number, lambda *_: self._arrived.set())

    def wait(self, runs: Callable[[], bool], expected: Callable[[], float | None]) -> bool:
        """Wait for the signal. Return False if the job ends first.

        Reports whether a snapshot fits the grace period, at the start and whenever that changes.

        :param runs: whether the job is running.
        :param expected: after how many seconds a snapshot would be durable.
        """
        fitted_before: bool | None = None
        next_forecast_at = runtime.monotonic()
        interval = _FIRST_FORECAST
        while True:
            if runtime.monotonic() >= next_forecast_at:
                fits, text = grace_forecast(expected(), self.grace)
                if fits != fitted_before:
                    self.log(text)
                fitted_before = fits
                next_forecast_at = runtime.monotonic() + interval.total_seconds()
                interval = min(2 * interval, _MAX_FORECAST_INTERVAL)
            if self._arrived.wait(_POLL_INTERVAL.total_seconds()):
                return True
            if not runs():
                return False

    def retry_take(self, take: Callable[[], T], most_failures: int | None = None) -> T:
        """Call `take` until it succeeds or the grace period is over, as :func:`save_for_preemption` does."""
        return save_for_preemption(take, self.grace, self.log, most_failures)
