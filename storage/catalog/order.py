"""Ordering the snapshots of a job as they were taken. Pure.

Clocks are unreliable: they get set back, and they differ between machines. So each commit lists the job's
snapshots that already existed (`Commit.before`), and is ordered after them. Sometimes neither of two
snapshots lists the other, because an older cw-snapshot took one or they were copied from different
repositories. Then the one with the higher incarnation is newer, and within one incarnation the one with the
later time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from heapq import heappop, heappush, merge
from itertools import accumulate, groupby, pairwise

from cw_snapshot.storage.format.commit import Commit, SnapshotRef, snapshot_time

_MAX_CLOCK_SKEW = timedelta(hours=1)
"""The largest clock skew between healthy machines. A snapshot dated further in the future has a
wrong time.
"""
_REPORTED_SKEW = timedelta(minutes=1)
_Key = tuple[int, bool, datetime, str]


def in_order(commits: Iterable[Commit], now: datetime) -> list[Commit]:
    """Sort snapshots by job, and within each job from oldest to newest.

    :param now: the current time. A snapshot dated in the future counts as old; otherwise, where only time
        decides, it would stay the newest until that date.
    """
    ordered: list[Commit] = []
    for _, job_commits in groupby(
        sorted(commits, key=lambda commit: commit.job), key=lambda commit: commit.job
    ):
        ordered += _order_job({commit.snapshot: commit for commit in job_commits}, now)
    return ordered


def _order_job(commits: dict[str, Commit], now: datetime) -> Iterator[Commit]:
    """Sort one job's commits topologically by `Commit.before`. Where that leaves a choice, `key` decides."""

    def key(commit: Commit) -> _Key:
        has_plausible_time = commit.created <= now + _MAX_CLOCK_SKEW
        return commit.incarnation, has_plausible_time, commit.created, commit.snapshot

    successors: dict[str, list[str]] = {name: [] for name in commits}
    predecessor_counts = dict.fromkeys(commits, 0)
    for name, commit in commits.items():
        for earlier in set(commit.before) & (commits.keys() - {name}):
            successors[earlier].append(name)
            predecessor_counts[name] += 1

    ready: list[_Key] = []
    for name, commit in commits.items():
        if not predecessor_counts[name]:
            heappush(ready, key(commit))

    remaining = dict(commits)
    while remaining:
        # Valid takes never form a cycle. If there is one, break it anywhere.
        *_, name = heappop(ready) if ready else min(map(key, remaining.values()))
        yield remaining.pop(name)
        for successor in successors[name]:
            predecessor_counts[successor] -= 1
            if not predecessor_counts[successor] and successor in remaining:
                heappush(ready, key(remaining[successor]))


def placeholder_commit(damaged: SnapshotRef, known: Sequence[Commit]) -> Commit:
    """Return a substitute for the unreadable commit of the snapshot `damaged`, so that this snapshot can
    still be ordered among `known`, the job's readable commits.

    A commit lists the job's snapshots that already existed. So `damaged` counts as newer than every known
    commit whose list is not empty and lacks it.
    """
    # An id's time has whole seconds. The end of that second is the safe guess: a damaged newest snapshot must
    # not go unnoticed.
    time = snapshot_time(damaged.snapshot).replace(microsecond=999_999)
    incarnation = max((commit.incarnation for commit in known if commit.created <= time), default=0)
    before = (other.snapshot for other in known if other.before and damaged.snapshot not in other.before)
    return Commit(damaged.job, damaged.snapshot, incarnation, time, nodes=(), before=tuple(before))


def possibly_newer(ordered: Sequence[Commit], now: datetime) -> Commit | None:
    """Return a snapshot that may really be the job's newest although it is not the last of `ordered` (one
    job's snapshots, oldest first), or None.

    Such a snapshot has a later time than the last one, and the last one's commit does not list it as already
    existing. This happens when an older cw-snapshot takes a job that was restarted on another machine: it
    records incarnation 0, which sorts the snapshot too early.
    """
    if not ordered:
        return None
    last = ordered[-1]
    later = (commit for commit in ordered if last.created < commit.created <= now + _MAX_CLOCK_SKEW)
    return max(
        (commit for commit in later if commit.snapshot not in last.before),
        key=lambda commit: commit.created,
        default=None,
    )


def timeline(ordered: Iterable[Commit]) -> list[Commit]:
    """Merge all snapshots into one sequence: in take order within a job, and by time across jobs."""
    job_timelines = []
    for _, job_commits in groupby(ordered, key=lambda commit: commit.job):
        commits = list(job_commits)
        # `merge` needs ascending times, so a commit counts with the latest time of its job so far.
        times = accumulate((commit.created for commit in commits), max)
        job_timelines.append(list(zip(times, commits, strict=True)))
    return [commit for _, commit in merge(*job_timelines, key=lambda row: row[0])]


def clock_notes(ordered: Iterable[Commit], now: datetime, only: str = "") -> list[str]:
    """Return a warning about wrong clocks for each snapshot that is dated in the future, or dated earlier
    than the job's previous snapshot.

    :param only: warn only about the snapshot with this id.
    """
    commits = list(ordered)
    notes = []
    for previous, commit in pairwise([None, *commits]):
        assert commit is not None
        if only and commit.snapshot != only:
            continue
        name = f"{commit.job}/{commit.snapshot}"
        time = f"{commit.created:%Y-%m-%d %H:%M:%S} UTC"
        if commit.created > now + _REPORTED_SKEW:
            notes.append(
                f"{name}: its time is {time}, in the future: a clock is wrong, or was wrong during the take"
            )
            continue
        if previous is None or previous.job != commit.job:
            continue
        if commit.created < previous.created:
            notes.append(
                f"{name}: its time is {time}, earlier than that of the snapshot before it, "
                f"{previous.snapshot}: clocks disagree"
            )
    return notes
