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

_CHECKED_PER_START = 8
"""How many jobs, picked at random from the index of running jobs, each job start checks and removes if they
have ended.
"""


class NodeJobIndex(JobIndex):
    """The index of the jobs, or trees of multi-node jobs, that may be running on this node. It lets them be
    listed without reading the records of ended jobs.

    :param is_over: returns whether a job has ended, and so may be dropped from the index.
    """

    def __init__(self, state_dir: Path, is_over: Callable[[str], bool]) -> None:
        super().__init__(state_dir, "jobs")
        self._jobs = state_dir / "jobs"
        self._is_over = is_over

    def jobs(self) -> dict[str, list[str]]:
        """Return the jobs that may be running on this node, each with the names of its index files."""
        if not self._jobs.is_dir():
            return {}
        backfilled_jobs = backfill.backfill_index(self, self._jobs, "", self._is_over)
        entries = self.entries()
        return {job: entries.get(job, []) for job in sorted({*entries, *backfilled_jobs})}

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
        if not self.is_complete():
            with dropping(OSError), os.scandir(self._jobs) as folders:
                if all(folder.name == job for folder in folders):
                    self.mark_complete()
