"""Repairs the timers in criu's images that criu would restore incorrectly."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding

# linux/timerfd.h
_ABSOLUTE = 1
_CANCEL_ON_SET = 2
# asm-generic/siginfo.h
_SIGEV_NONE = 1
_SIGEV_THREAD_ID = 4


def patch_images(folder: Path) -> list[Finding]:
    """Repair the timerfds in criu's images in `folder` that would be restored disarmed or would fire early;
    see :func:`patch_timer`. Also repair POSIX timers of ended threads.
    The list of findings that it returns is always empty.
    """
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    patched = [patch_timer(entry.tfd) for entry in entries if entry.HasField("tfd")]
    if any(patched):
        images.store(path, entries)
    for task in images.tasks(folder):
        _silence_orphaned_timers(folder / f"core-{task.ns_pid}.img", task.threads)
    return []


def _silence_orphaned_timers(path: Path, threads: Collection[int]) -> None:
    """A timer whose thread has ended still counts, but signals nobody. criu names that thread all the same,
    and its restore then fails in timer_create (criu issue 2996).
    """
    (core,) = images.load(path, "core", "core_entry")
    timers = (timer for timer in core.tc.timers.posix if timer.it_sigev_notify & _SIGEV_THREAD_ID)
    orphaned = [timer for timer in timers if timer.notify_thread_id not in threads]
    for timer in orphaned:
        timer.it_sigev_notify = _SIGEV_NONE
    if orphaned:
        images.store(path, [core])


def patch_timer(timer: Any) -> bool:
    """Repair one timerfd in criu's images (a `timerfd_entry`), and return whether it was wrong. There are two
    cases.

    A periodic timer that has expired and was not read looks disarmed, so after a restore it would never fire
    again. We arm it for its next period, and keep its count of unread expirations. Our library in criu
    normally prevents this by rearming the timer just before criu reads it (native/criu_cow/dump/timers.c). It
    still happens if the timer expires again in between, and in older snapshots.

    An absolute timer would fire up to a second early, or again if it had fired already. The kernel reports
    its remaining time (fs/timerfd.c, timerfd_show), and criu adds only the clock's whole seconds to that
    (criu/pie/restorer.c, timerfd_arm). We make it relative, unless it has TFD_TIMER_CANCEL_ON_SET, which
    works only on an absolute timer.
    """
    remaining = (timer.vsec, timer.vnsec)
    period = (timer.isec, timer.insec)
    looks_disarmed = timer.ticks > 0 and not any(remaining) and any(period)
    if looks_disarmed:
        timer.vsec, timer.vnsec = period
    watches_clock = timer.settime_flags & _CANCEL_ON_SET and any(remaining)
    make_relative = bool(timer.settime_flags & _ABSOLUTE) and not watches_clock
    if make_relative:
        timer.settime_flags &= ~_ABSOLUTE
    return looks_disarmed or make_relative
