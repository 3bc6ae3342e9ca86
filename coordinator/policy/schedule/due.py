"""Computes when a job's next take, verification or drill (a "run") is due. Pure.

`next_run` decides from the job's `LastRun`, which `begin_run` and `end_run` update:

1. After a preemption notice, that take comes before all else.
2. Otherwise the schedule decides, unless a retry or a take for an unskippable step comes sooner.
3. A job that was recovered or migrated since its last take is due at once instead.
4. The take before the job's time limit replaces any of 2 and 3 that would come later.

The takes of 1 and 4 are "urgent". `ticks` is always a time on the monotonic clock.

Schedules with a fixed interval use the monotonic clock, so setting the time never repeats or skips a run.
Cron schedules use the wall clock, and each job remembers up to which time its schedule has been handled:

- One run makes up for all cron times missed while the runner was down or the clock jumped forward.
- If the clock is set back by less than the gap between two cron times, no run is repeated.
- If it is set back further, it is assumed to have been wrong, and the schedule follows the new time.
- However the clock is set, no job waits much longer than the gap between two cron times.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple
from zlib import crc32

from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.cron import Cron

_FIRST_RETRY = 60.0
"""Seconds to wait before retrying a failed take, verification or drill; doubles with each further failure."""
_LONGEST_RETRY = 3600.0
_LONGEST_GAP = 1.5
"""The longest gap between two takes on a cron schedule after the wall clock was set, as a multiple of the
usual gap.
"""
_BUSY_RETRY = 5.0
"""Seconds until the runner tries a job's take again, if it was refused because another operation was working
on the job.
"""

_PAUSES_WITHOUT_BACK_OFF = 3
_LONGEST_BACK_OFF = 8 * 3600.0
"""Seconds for which an unchanged job is left alone at most, if its takes keep failing after a pause."""

_AFTER_SAVE = 15.0
"""Seconds until a take is repeated that has caught the job saving its own files; doubles each time."""
REPEATS_IN_SAVE = 5
"""How often such a take is repeated in a row. A file that stays open for longer is not part of a save."""

_NOTICE_RETRY = 1.0
_NOTICE_TRIES = 5
"""How many times a failing take is tried in quick succession after a preemption notice, when there is no time
to back off. Later tries are further apart. They stop when the policy's `grace` period is over: the runner
then assumes that the node will not be preempted after all.
"""


class RunReason(Enum):
    """Why the policy runner starts a take, verification or drill."""

    SCHEDULE = "schedule"
    RETRY = "retry"
    """The previous attempt at this take, verification or drill failed."""
    TIME_LIMIT = "time limit"
    NOTICE = "notice"
    """This node received a preemption notice, or the job's pod is being evicted or its node drained."""
    UNSKIPPABLE_STEP = "unskippable step"
    """A same-step recovery skips through the training steps since the snapshot. The job has made a step that
    could not be skipped, nor could any before it, so it needs a snapshot from after that step.
    """
    HEALED = "healed"
    """A take that is due because the job was just recovered or migrated. The job's snapshots in the agents'
    caches have lost the copies on the node that it left, so it needs a new one at once.
    """


URGENT_REASONS = (RunReason.NOTICE, RunReason.TIME_LIMIT)


class RunOutcome(Enum):
    """How a take, verification or drill that the policy runner started has ended."""

    GOOD = "good"
    IN_SAVE = "in a save"
    """The take has caught the job saving its own files. The snapshot is durable, but a restore may refuse it
    once those files are finished. So the take is repeated soon.
    """
    FAILED = "failed"
    BUSY = "busy"
    """The take did not happen, because another operation was working on the job. It is retried soon."""
    GONE = "gone"
    """The take did not happen, because the job had ended."""
    HARMED = "harmed"
    """The take failed and may have harmed the job, so it is not retried before the next scheduled one."""


@dataclass(frozen=True, slots=True)
class JobTiming:
    """The schedule of a job's takes, verifications or drills: either a fixed interval (`every`) or `cron`
    times, plus the events that cause an extra take, such as a preemption notice. Durations are in seconds.
    """

    every: float | None = None
    cron: Cron | None = None
    start_after: float | None = None
    """Seconds from the job's start to its first scheduled take or other task; None means one interval."""
    jitter: float = 0.0
    """The longest delay, in seconds, that is added to a job's schedule so that jobs with the same policy are
    not all taken at once.
    """
    queue: bool = False
    """Whether a take that falls due during the previous one starts right after it, instead of being
    skipped.
    """
    before_limit: float | None = None
    """How many seconds before its Slurm allocation ends the job is taken; None for no such take."""
    on_notice: bool = False
    on_pod_notice: bool = False

    @property
    def never(self) -> bool:
        """Return whether this schedule is empty, as it is for a policy marked `paused`. Nothing is then due
        for the job, not even a retry.
        """
        return self == JobTiming()


@dataclass(frozen=True, slots=True)
class ScheduledJob:
    """A running job and its schedule."""

    job: str
    incarnation: int
    begun: float
    """When the job started, on the monotonic clock."""
    timing: JobTiming
    limit: float | None = None
    """When the job's Slurm allocation ends, in seconds since 1970; None if that is unknown."""
    healed: float | None = None
    """When the job was last recovered or migrated, on the monotonic clock."""
    grace: float = 0.0
    """For how many seconds a failing take is retried when preemption or the job's time limit is near."""
    unskippable_step: bool = False
    """Whether the job has made a step since its last take that a same-step recovery could not skip."""
    futile_pauses: int = 0
    """As `JobStats.futile_pauses`, for an unchanged job. Any other job's owner has chosen its schedule."""


class LastRun(NamedTuple):
    """What the policy runner remembers of a job's last take, verification or drill, to compute when the next
    is due. It is saved, and outlives the runner.
    """

    incarnation: int
    cursor: float
    """The wall-clock time up to which the job's cron schedule has been handled. The first cron time after it
    is due next.
    """
    seen: float
    """When the runner first saw the job, on the monotonic clock."""
    begun: float | None = None
    """On the monotonic clock; None before the first run."""
    ended: float | None = None
    """On the monotonic clock; None while the run is in progress, or if it was interrupted."""
    failures: int = 0
    """How many runs in a row have failed."""
    retry: float | None = None
    """When to retry a failed run, on the monotonic clock, unless a scheduled one comes first."""
    warned: bool = False
    """Whether the job has already had the take that is due shortly before its Slurm time limit."""
    noticed: bool = False
    """Whether the job needs an immediate take, because it is about to lose its node."""
    tries: int = 0
    """How many takes have failed since the job got a preemption notice, or came near its time limit."""

    @classmethod
    def initial(cls, job: ScheduledJob, now: Instant) -> LastRun:
        return cls(job.incarnation, cursor=now.wall, seen=now.ticks)


class DueRun(NamedTuple):
    ticks: float
    why: RunReason


def urgent_run(job: ScheduledJob, last_run: LastRun, now: Instant) -> DueRun | None:
    """Return the take that is due before the job loses its node, or None if no such loss is expected."""
    if job.timing.never:
        return None
    if last_run.noticed:
        return DueRun(now.ticks if last_run.retry is None else last_run.retry, RunReason.NOTICE)
    if job.limit is None or job.timing.before_limit is None:
        return None
    if last_run.warned:  # that take has been made
        return None
    limit = now.ticks_at(job.limit)
    ticks = limit - job.timing.before_limit
    if ticks < job.begun < limit:  # the job has less time than `before_limit`, so take it halfway
        ticks = (job.begun + limit) / 2
    return DueRun(ticks, RunReason.TIME_LIMIT)


def next_run(job: ScheduledJob, last_run: LastRun, now: Instant) -> DueRun | None:
    """Return when a job's next take, verification or drill is due and why, or None if none will be.

    Unless one fails, the time from one start to the next is at most the policy's interval plus the duration
    of the earlier one.
    """
    if job.timing.never:
        return None
    urgent = urgent_run(job, last_run, now)
    if urgent is not None and urgent.why is RunReason.NOTICE:
        return urgent

    ordinary = _backed_off(_ordinary_run(job, last_run, now), job, last_run)
    if urgent is None:
        return ordinary
    if ordinary is None or urgent.ticks <= ordinary.ticks:
        return urgent
    return ordinary


def _backed_off(due: DueRun | None, job: ScheduledJob, last_run: LastRun) -> DueRun | None:
    """Delay the take of a job that gets nothing for its pauses: by twice its interval after the third
    failure, by four times after the fourth, and so on.
    """
    doublings = job.futile_pauses - _PAUSES_WITHOUT_BACK_OFF + 1
    if due is None or last_run.ended is None or doublings < 1:
        return due
    delay = min((job.timing.every or _LONGEST_RETRY) * 2 ** min(doublings, 16), _LONGEST_BACK_OFF)
    return due._replace(ticks=max(due.ticks, last_run.ended + delay))


def _ordinary_run(job: ScheduledJob, last_run: LastRun, now: Instant) -> DueRun | None:
    """Return the next run, apart from those before a preemption or the job's time limit."""
    ticks = _by_schedule(job, last_run, now)
    scheduled = None if ticks is None else DueRun(ticks, RunReason.SCHEDULE)

    if job.healed is not None:
        was_taken_since = last_run.begun is not None and last_run.begun >= job.healed
        if not was_taken_since:
            return DueRun(job.healed, RunReason.HEALED)

    if last_run.retry is not None:
        if scheduled is None or last_run.retry < scheduled.ticks:
            return DueRun(last_run.retry, RunReason.RETRY)
    elif job.unskippable_step and last_run.begun is not None:
        # The gap keeps a job that saves very often from being taken all the time.
        soonest = last_run.begun + max(_FIRST_RETRY, (job.timing.every or 0) / 10)
        if scheduled is not None and soonest < scheduled.ticks:
            return DueRun(soonest, RunReason.UNSKIPPABLE_STEP)
    return scheduled


def _by_schedule(job: ScheduledJob, last_run: LastRun, now: Instant) -> float | None:
    timing = job.timing
    if timing.cron is not None:
        offset = _jitter_offset(job)
        return max(
            now.ticks_at(timing.cron.next_after(last_run.cursor) + offset),
            job.begun + (timing.start_after or 0.0),
        )
    if timing.every is None:
        return None
    if last_run.begun is None:
        wait = timing.every if timing.start_after is None else timing.start_after
        return max(job.begun + wait, last_run.seen) + _jitter_offset(job)
    intervals = 1
    if not timing.queue and last_run.ended is not None:
        # Skip the runs that fell due while the last one was in progress.
        intervals = max(1, math.ceil((last_run.ended - last_run.begun) / timing.every))
    return last_run.begun + intervals * timing.every


def _jitter_offset(job: ScheduledJob) -> float:
    """Return the seconds by which this job's schedule is delayed, so that jobs with one policy are not all
    taken at once. It is a fraction of the policy's `jitter` that depends only on the job's id.
    """
    if not job.timing.jitter:
        return 0.0
    return crc32(job.job.encode()) / 2**32 * job.timing.jitter


def begin_run(job: ScheduledJob, last_run: LastRun, why: RunReason, now: Instant) -> LastRun:
    """Return `last_run` for a run that starts now."""
    return last_run._replace(
        cursor=max(last_run.cursor, now.wall - _jitter_offset(job)),
        begun=now.ticks,
        ended=None,
        retry=None,
        warned=last_run.warned or why is RunReason.TIME_LIMIT,
        noticed=why in URGENT_REASONS,  # stays set during the take, so that a new runner repeats it as urgent
        tries=last_run.tries if why is RunReason.NOTICE else 0,
    )


def end_run(
    job: ScheduledJob,
    last_run: LastRun,
    why: RunReason,
    outcome: RunOutcome,
    now: Instant,
    urgent_for: float = 0.0,
) -> LastRun:
    """Return `last_run` for a run that has just ended, with the time of its retry if it needs one.

    :param urgent_for: for a take before a preemption or the job's time limit, the seconds since the first
        attempt began.
    """
    cursor = last_run.cursor
    if not job.timing.queue:
        cursor = max(cursor, now.wall - _jitter_offset(job))
    failures = last_run.failures
    retry = None
    if outcome is RunOutcome.GOOD:
        failures = 0
    elif outcome is RunOutcome.HARMED:
        failures += 1
    elif outcome is RunOutcome.FAILED:
        failures += 1
        retry = now.ticks + min(_FIRST_RETRY * 2 ** min(failures - 1, 16), _LONGEST_RETRY)
    elif outcome is RunOutcome.IN_SAVE:
        failures += 1
        retry = now.ticks + _AFTER_SAVE * 2 ** (min(failures, REPEATS_IN_SAVE) - 1)
    elif outcome is RunOutcome.BUSY:
        retry = now.ticks + _BUSY_RETRY

    is_still_urgent = last_run.noticed
    urgent_tries = last_run.tries
    if why in URGENT_REASONS:
        if outcome is RunOutcome.FAILED:
            urgent_tries += 1
        has_quick_tries = urgent_tries < _NOTICE_TRIES
        may_try_again = has_quick_tries or urgent_for < job.grace
        is_still_urgent = outcome in (RunOutcome.BUSY, RunOutcome.FAILED) and may_try_again
        if is_still_urgent:
            retry = now.ticks + (_NOTICE_RETRY if has_quick_tries else _BUSY_RETRY)
    return last_run._replace(
        cursor=cursor,
        ended=now.ticks,
        failures=failures,
        retry=retry,
        noticed=is_still_urgent,
        tries=urgent_tries,
    )


def after_clock_change(job: ScheduledJob, last_run: LastRun, now: Instant) -> LastRun:
    """Adjust when a job on a cron schedule is next due, after the wall clock was set, or may have been while
    no runner was active.
    """
    cron = job.timing.cron
    if cron is None or last_run.noticed:
        return last_run
    next_match = cron.next_after(last_run.cursor)
    period = max(next_match - last_run.cursor, cron.next_after(next_match) - next_match)
    was_set_far_back = last_run.cursor - now.wall > period
    # A retry is on the monotonic clock, so it bounds the wait whatever the wall clock says.
    waiting_since = last_run.seen if last_run.begun is None else last_run.begun
    latest = waiting_since + _LONGEST_GAP * period
    return last_run._replace(
        cursor=now.wall if was_set_far_back else last_run.cursor,
        retry=latest if last_run.retry is None else min(last_run.retry, latest),
    )


def after_runner_death(last_run: LastRun, now: Instant) -> LastRun:
    """Schedule an immediate repeat of a take, verification or drill that the runner's death interrupted,
    since its outcome is unknown.
    """
    was_in_progress = last_run.begun is not None and last_run.ended is None
    if not was_in_progress:
        return last_run
    return last_run._replace(ended=last_run.begun, retry=now.ticks)


def after_boot(last_run: LastRun, now: Instant, wall: float) -> LastRun:
    """Convert the saved times of a job's last take, verification or drill after a reboot, which resets the
    monotonic clock.

    :param wall: when that task began, by the wall clock.
    """
    begun = None if last_run.begun is None else now.ticks - max(0.0, now.wall - wall)
    ended = begun if last_run.ended is not None else None
    return last_run._replace(seen=now.ticks, begun=begun, ended=ended, retry=None)
