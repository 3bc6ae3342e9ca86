"""The index of the jobs, or trees, that run on this node."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.index import backfill
from cw_snapshot.coordinator.records.jobs.index.entries import JobIndex
from cw_snapshot.legacy.unindexed_jobs import jobs_with_processes

_CHECKED_PER_START = 8
"""How many jobs, picked at random from the index of running jobs, each job start checks and removes if they
have ended.
"""


class NodeJobIndex(JobIndex):
    """The index of the jobs, or trees of multi-node jobs, that may be running on this node. It lets them be
    listed without reading the records of ended jobs.

    :param is_over: returns whether a job has ended, and so may be dropped from the index.
    """

    def __init__(self, state_dir: Path, is_over: Callable[[str], bool], standbys: Path) -> None:
        super().__init__(state_dir, "jobs")
        self._jobs = state_dir / "jobs"
        self._is_over = is_over
        self._standbys = standbys

    def jobs(self) -> dict[str, list[str]]:
        """Return the jobs that may be running on this node, each with the names of its index files. Includes
        jobs started by older releases, which kept no index.
        """
        if not self._jobs.is_dir():
            return {}
        backfilled_jobs = set[str]()
        if self.stamp is None:  # the records have never been scanned
            backfilled_jobs = backfill.backfill_index(
                self, 0, partial(backfill.change_times, self._jobs), self._is_over
            )
        # An older release may have started jobs since that scan. Find them by their processes.
        entries = self.entries()
        unindexed_jobs = jobs_with_processes(self._jobs, self._standbys) - entries.keys()
        missing = {job for job in unindexed_jobs if not self._is_over(job)}
        if missing:
            self.add_missing(missing)
        return {job: entries.get(job, []) for job in sorted({*entries, *backfilled_jobs, *missing})}

    def drop_if_ended(self, job: str, entries: list[str]) -> bool:
        return self.drop(job, entries, partial(self._is_over, job))

    def before_start(self, job: str) -> None:
        """Remove a few ended jobs from the index of running jobs, so that it stays short even if nobody reads
        it.

        In a new state directory, also mark the index complete, so that its first reader need not scan the job
        records.
        """
        entries = self.entries()
        sample = runtime.random().sample(list(entries), min(_CHECKED_PER_START, len(entries)))
        for name in {job, *sample} & entries.keys():
            self.drop_if_ended(name, entries[name])
        if self.stamp is None:
            with dropping(OSError), os.scandir(self._jobs) as folders:
                if all(folder.name == job for folder in folders):
                    self.mark_complete()
