"""Repairs the timer descriptors in criu's images that criu would restore incorrectly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding

# linux/timerfd.h
_ABSOLUTE, _CANCEL_ON_SET = 1, 2


def patch_images(folder: Path) -> list[Finding]:
    """Make every timerfd restore as it was. Correct images are left unchanged."""
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    mended = [patch_timer(entry.tfd) for entry in entries if entry.HasField("tfd")]
    if any(mended):
        images.store(path, entries)
    return []


def patch_timer(timer: Any) -> bool:
    """Repair one `timerfd_entry` and return whether it was wrong.

    A periodic timer that has expired and was not read looks disarmed: criu would restore it that way, and it
    would never fire again. We arm it for its next period and keep the unread ticks. Our library in criu
    rearms it before criu reads it (criu_cow_c/dump/timers.c). That leaves periods shorter than the gap
    between those two steps, and older snapshots.

    For an absolute timer, the kernel reports the remaining time (fs/timerfd.c, timerfd_show). criu adds the
    whole seconds of the clock to that (criu/pie/restorer.c, timerfd_arm): it would fire up to a second early,
    and once more if it had fired. Only a timer that is cancelled when the clock is set must stay absolute.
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
