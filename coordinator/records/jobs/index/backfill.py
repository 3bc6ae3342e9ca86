"""Builds the index of running jobs from their records: in a state directory without one, and after an
operator has asked for that. See docs/internals/job-records.md#a-nodes-index-of-running-jobs.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import NoStateDirError
from cw_snapshot.coordinator.records.jobs.index.entries import RECENT, JobIndex

_scan_lock = runtime.new_lock()
"""The lock held while all job records are scanned to fill the index, so that an agent's threads share one
scan.
"""


def backfill_index(index: JobIndex, folder: Path, suffix: str, is_over: Callable[[str], bool]) -> set[str]:
    """Unless the index is complete, scan the job records, add the jobs that may still run, and mark the index
    complete. If this is interrupted, the next reader of the index scans again.

    :param folder: has an entry for each record, whose name is the job's id and `suffix`.
    :param is_over: reads a job's record, and returns whether the job has ended.
    :return: the jobs that this scan has found, even if they could not be added to the index because the state
        directory is full or read-only.
    """
    if index.is_complete() or not folder.is_dir():
        return set()
    with _scan_lock:
        if index.is_complete():  # another scan has finished while we waited for the lock
            return set()
        times = _change_times(folder, suffix)
        active_jobs = {job for job in times if not is_over(job)}
        if index.add_missing(active_jobs):
            with dropping(OSError, NoStateDirError):
                index.mark_complete()
                ended_jobs = sorted(times.keys() - active_jobs, key=lambda job: times[job])
                index.note_ended(ended_jobs[-RECENT:])
        return active_jobs


def _change_times(folder: Path, suffix: str) -> dict[str, int]:
    """Return, by job id, the ctime in nanoseconds of each record in a folder."""
    times = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(suffix):
                with dropping(FileNotFoundError):
                    times[entry.name.removesuffix(suffix)] = entry.stat().st_ctime_ns
    return times
