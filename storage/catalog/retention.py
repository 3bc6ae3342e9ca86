"""Retention: deciding which snapshots to keep, by restic's rules, for each job id, owner and kind. Pure.

A rule such as `daily=7` keeps the newest snapshot of each of the last seven days that have one. While there
are fewer such days, it also keeps the job's oldest snapshot, so that the history is as long as it can be. A
snapshot stays if any rule keeps it. Whatever the rules say, a job's newest snapshot that is not marked as bad
stays, and so does every one that a user has pinned (protected from deletion).

The snapshot with the latest time also stays, until a take has seen that snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone, tzinfo
from itertools import groupby

from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.format.commit import SnapshotRef


@dataclass(frozen=True)
class RetentionCandidate:
    """What the retention rules know about one snapshot."""

    ref: SnapshotRef
    created: datetime
    """The timezone-aware creation time."""
    pinned: bool = False
    good: bool = True
    """False if the snapshot is marked as damaged or as having failed to restore. Such a snapshot counts for
    no retention rule, and expires once a newer good one exists.
    """
    rival: bool = False
    """Whether the snapshot may be the job's newest although it is not ordered last: its time is later than
    that of the last one, whose take did not know of it (`order.possibly_newer`).
    """
    owner: str = ""
    kind: EntryKind = EntryKind.SNAPSHOT


@dataclass(frozen=True)
class RetentionPolicy:
    """How many snapshots each retention rule (such as hourly or daily) keeps; 0 turns a rule off. Without any
    rule, all snapshots are kept.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0
    within: timedelta | None = None
    """Keep every snapshot that is at most this much older than the job's newest one."""
    zone: tzinfo = timezone.utc
    """The time zone in which hours, days, weeks (from Monday), months and years begin."""

    @property
    def empty(self) -> bool:
        """Whether all rules are off."""
        return self.within is None and not any(count for _, count, _ in _counting_rules(self))


@dataclass(frozen=True)
class RetentionDecision:
    """Whether one snapshot is kept, and why."""

    ref: SnapshotRef
    reasons: tuple[str, ...]
    """Why the snapshot is kept: `pinned` (a user protected it), `newest` (of its job), or the names of the
    retention rules that keep it, such as `daily`. If empty, it is deleted.
    """
    kind: EntryKind = EntryKind.SNAPSHOT

    @property
    def stays(self) -> bool:
        return bool(self.reasons)


def apply_retention(
    candidates: Iterable[RetentionCandidate], policy: RetentionPolicy, now: datetime
) -> list[RetentionDecision]:
    """Decide for each snapshot whether to keep it, and return the decisions in the same order.

    :param candidates: grouped by job id, owner and kind, each group from oldest to newest.
    """
    decisions = []
    for _, snapshots in groupby(candidates, key=lambda found: (found.ref.job, found.owner, found.kind)):
        decisions += _decide_for_job(list(snapshots), policy, now)
    return decisions


def _own_reasons(found: RetentionCandidate, policy: RetentionPolicy) -> list[str]:
    """Return the reasons to keep a snapshot that don't depend on the job's others."""
    conditions = {"pinned": found.pinned, "no rule": policy.empty, "newest by its time": found.rival}
    return [reason for reason in conditions if conditions[reason]]


def _newest_of_each_period(
    newest_first: list[RetentionCandidate],
    count: int,
    period: Callable[[datetime], Hashable] | None,
    policy: RetentionPolicy,
) -> list[RetentionCandidate]:
    """Return the newest snapshot of each of the last `count` periods. Without a period, each is its own."""
    chosen: dict[Hashable, RetentionCandidate] = {}
    for found in newest_first:
        if len(chosen) >= count:
            break
        chosen.setdefault(period(found.created.astimezone(policy.zone)) if period else found.ref, found)
    return list(chosen.values())


def _decide_for_job(
    snapshots: list[RetentionCandidate], policy: RetentionPolicy, now: datetime
) -> list[RetentionDecision]:
    """Apply the rules to the snapshots of one job, given from oldest to newest."""
    reasons = {found.ref: _own_reasons(found, policy) for found in snapshots}
    good = [found for found in reversed(snapshots) if found.good]
    for found in reversed(snapshots):
        if good and found is good[0]:
            reasons[found.ref].append("newest")
            break
        reasons[found.ref].append("no newer one is good")
    for name, count, period in _counting_rules(policy):
        newest_of_each = _newest_of_each_period(good, count, period, policy)
        for found in newest_of_each:
            reasons[found.ref].append(name)
        # With too few periods, the oldest snapshot stands in for those before it.
        if period and good and len(newest_of_each) < count and name not in reasons[good[-1].ref]:
            reasons[good[-1].ref].append(f"oldest {name}")
    if policy.within is not None and good:
        newest = min(good[0].created, now)  # a future time must not age the others
        for found in good:
            if newest - found.created <= policy.within:
                reasons[found.ref].append("within")
    return [RetentionDecision(found.ref, tuple(reasons[found.ref]), found.kind) for found in snapshots]


Period = Callable[[datetime], Hashable] | None
"""A function that maps a snapshot's local time to its period, such as its day or week. A retention rule keeps
only the newest snapshot of each period. None for a rule that counts every snapshot.
"""


def _counting_rules(policy: RetentionPolicy) -> tuple[tuple[str, int, Period], ...]:
    """Return for each retention rule that keeps a number of snapshots: its name, that number, and the
    function that maps a time to its period, such as its day.
    """
    return (
        ("last", policy.last, None),
        # When clocks are set back, one hour comes twice.
        ("hourly", policy.hourly, lambda at: (at.date(), at.hour, at.utcoffset())),
        ("daily", policy.daily, lambda at: at.date()),
        ("weekly", policy.weekly, lambda at: at.isocalendar()[:2]),
        ("monthly", policy.monthly, lambda at: (at.year, at.month)),
        ("yearly", policy.yearly, lambda at: at.year),
    )
