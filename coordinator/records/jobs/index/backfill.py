"""Builds the index of running jobs from their records: at its first use, after an operator has asked for
that, and when records were written without it.

The index is *complete* when it lists every job that may run. It then stores a *stamp*, a time in nanoseconds.
For multi-node jobs, that is the modification time of the folder of records, so that a later write which
bypasses the index is noticed. See docs/internals/job-index.md.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import NoStateDirError
from cw_snapshot.coordinator.records.jobs.index.entries import RECENT, JobIndex

_SLACK_NANOSECONDS = 2 * 10**9
"""The tolerance, in nanoseconds, when checking whether a job's record has changed since the index of running
jobs was last complete. Some file systems round file times.
"""
_scan_lock = runtime.new_lock()
"""The lock held while all job records are scanned to fill the index, so that an agent's threads share one
scan.
"""


def backfill_index(
    index: JobIndex, stamp: int, written: Callable[[], Mapping[str, int]], is_over: Callable[[str], bool]
) -> set[str]:
    """Scan job records, add the jobs that may still run to the index of running jobs, and mark the index
    complete. If this is interrupted, the next reader of the index scans again.

    :param stamp: the stamp to store after the scan; 0 for the current time.
    :param is_over: reads a job's record, and returns whether the job has ended.
    :param written: returns the ids of the jobs to examine, each with the time at which its record was
        written.
    :return: the ids of the jobs that may be running, even if they could not be added to the index because the
        state directory is full or read-only.
    """
    stamp_before = index.stamp
    with _scan_lock:
        if index.stamp != stamp_before:  # another scan has finished while we waited for the lock
            return set(index.entries())
        times = written()
        active_jobs = {job for job in times if not is_over(job)}
        if index.add_missing(active_jobs):
            with dropping(OSError, NoStateDirError):
                index.mark_complete(stamp)
                ended_jobs = sorted(times.keys() - active_jobs, key=lambda job: times[job])
                index.note_ended(ended_jobs[-RECENT:])
        return active_jobs


def change_times(folder: Path, suffix: str = "", since: int | None = None) -> dict[str, int]:
    """Return, by job id, the ctime in nanoseconds of each entry in a folder of job records. The job id is the
    entry's name without `suffix`; names that lack the suffix are skipped.

    :param since: also skip entries that last changed before this time.
    """
    times = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(suffix):
                with dropping(FileNotFoundError):
                    changed_at = entry.stat().st_ctime_ns
                    if since is None or changed_at >= since - _SLACK_NANOSECONDS:
                        times[entry.name.removesuffix(suffix)] = changed_at
    return times


def modification_time(folder: Path) -> int | None:
    try:
        return folder.stat().st_mtime_ns
    except FileNotFoundError:
        return None


@contextmanager
def indexed_change(index: JobIndex, folder: Path) -> Iterator[None]:
    """A context in which to change a folder of job records. Afterwards it stores the folder's new
    modification time in the index of running jobs.

    A modification time that the index does not know means that an older release, which keeps no index, may
    have written a record. That causes a scan of the records, which this avoids.
    """
    stamp = index.stamp
    was_current = stamp is not None and stamp == modification_time(folder)
    yield
    if not was_current:
        return
    new_stamp = modification_time(folder)
    if new_stamp and new_stamp != stamp:
        with dropping(OSError):  # a failure only costs the next reader a scan
            index.mark_complete(new_stamp)
