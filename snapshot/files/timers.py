"""Timer descriptors in criu's images: those that criu would restore as another timer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding

# linux/timerfd.h
_ABSOLUTE, _CANCEL_ON_SET = 1, 2


def mend(folder: Path) -> list[Finding]:
    """Have every timerfd restored as it was. Images that are right stay as they are."""
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    mended = [mend_timer(entry.tfd) for entry in entries if entry.HasField("tfd")]
    if any(mended):
        images.store(path, entries)
    return []


def mend_timer(timer: Any) -> bool:
    """Put one `timerfd_entry` right; whether it was wrong.

    A periodic timer that has expired and was not read looks disarmed: criu would restore it so, and it
    would never fire again. It is armed for its next period, with the ticks that wait to be read. The library
    inside criu has it running before criu looks (criu_cow_c/timers.c); what is left are periods shorter than
    the time between the two, and snapshots from before it did so.

    The time of a timer that was set to a point in time is given as what is left of it (fs/timerfd.c,
    timerfd_show). criu adds the whole seconds of the clock to that (criu/pie/restorer.c, timerfd_arm): it
    would fire up to a second early, and once more if it had fired. Only a timer that is also to end when
    somebody sets the clock has to stay one.
    """
    left, period = (timer.vsec, timer.vnsec), (timer.isec, timer.insec)
    unread = timer.ticks > 0 and not any(left) and any(period)
    if unread:
        timer.vsec, timer.vnsec = period
    watches_clock = timer.settime_flags & _CANCEL_ON_SET and any(left)
    absolute = bool(timer.settime_flags & _ABSOLUTE) and not watches_clock
    if absolute:
        timer.settime_flags &= ~_ABSOLUTE
    return unread or absolute
