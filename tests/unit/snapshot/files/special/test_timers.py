"""Which timers of criu's images are wrong, and what becomes of them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from cw_snapshot.snapshot.files.special.timers import patch_timer

SECOND = (1, 0)
OFF = (0, 0)


@pytest.mark.parametrize(
    ("ticks", "left", "period", "flags", "left_after", "flags_after"),
    [
        (3, OFF, (0, 5), 0, (0, 5), 0),  # has fired, was not read
        (0, OFF, (0, 5), 0, OFF, 0),  # off, with a period
        (1, OFF, OFF, 0, OFF, 0),  # fires once, has fired
        (2, SECOND, (0, 5), 0, SECOND, 0),  # runs, with ticks
        (0, SECOND, OFF, 1, SECOND, 0),  # to a point in time
        (0, OFF, OFF, 1, OFF, 0),  # ... which has passed
        (4, OFF, (2, 5), 1, (2, 5), 0),
        (0, SECOND, OFF, 3, SECOND, 3),  # tells when somebody sets the clock
        (0, SECOND, OFF, 2, SECOND, 2),
        (0, OFF, OFF, 3, OFF, 2),
    ],
)
def test_timers(
    ticks: int,
    left: tuple[int, int],
    period: tuple[int, int],
    flags: int,
    left_after: tuple[int, int],
    flags_after: int,
) -> None:
    (vsec, vnsec), (isec, insec) = left, period
    timer = SimpleNamespace(ticks=ticks, vsec=vsec, vnsec=vnsec, isec=isec, insec=insec, settime_flags=flags)
    assert patch_timer(timer) == ((left, flags) != (left_after, flags_after))
    assert ((timer.vsec, timer.vnsec), timer.settime_flags) == (left_after, flags_after)
    assert (timer.ticks, timer.isec, timer.insec) == (ticks, isec, insec)
    assert not patch_timer(timer), "once is enough"
