"""Epochs number the operations on a job in increasing order, so that a node can refuse a stale one."""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_json,
    write_json,
)
from cw_snapshot.errors import CwError

_MAX_JOBS = 256
_FORGOTTEN = "*"
"""The key in the file of epochs (operation numbers) that holds the highest one of all jobs dropped from the
file. That number applies to every job that has no entry.
"""


class Epochs:
    """The number (epoch) of each job's newest operation, kept in a file of bounded size."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = runtime.new_lock()

    def _read(self) -> dict[str, int]:
        """:raises StateDamagedError: the file holds anything but a whole number for each job."""
        epochs = read_json(self._path) or {}
        if not isinstance(epochs, dict) or not all(isinstance(epoch, int) for epoch in epochs.values()):
            raise StateDamagedError(path=self._path, why="it must hold a whole number for each job")
        return epochs

    def newest(self, job: str) -> int:
        """Return the number (epoch) of the job's newest operation, or 0 if it has had none."""
        epochs = self._read()
        return epochs.get(job, epochs.get(_FORGOTTEN, 0))

    def newest_of_trees(self, job: str) -> int:
        """Return the number (epoch) of the newest operation on any of this node's trees of a job. They are
        kept under the keys JOB/TREE.
        """
        epochs = self._read()
        key_prefixes = (job, _FORGOTTEN)
        return max(
            (epoch for key, epoch in epochs.items() if key.partition("/")[0] in key_prefixes), default=0
        )

    def next(self, job: str, seen: int = 0) -> int:
        """Record and return the number (epoch) of a new operation on a job, which is larger than all before.

        :param seen: the newest epoch the nodes know, perhaps from another coordinator or before a clock
            correction.
        """
        epoch = max(self.newest(job) + 1, seen + 1, runtime.time_ns() // 1_000_000)
        self.begin(job, epoch)
        return epoch

    def begin(self, job: str, epoch: int) -> bool:
        """Record `epoch` as the number of the job's newest operation, and return True. Return False, and
        record nothing, if an operation with this number or a higher one has already begun.
        """
        with self._lock:
            epochs = self._read()
            if epoch <= epochs.get(job, epochs.get(_FORGOTTEN, 0)):
                return False
            make_private_dir(self._path.parent)
            write_json(self._path, _without_oldest_jobs({**epochs, job: epoch}))
            return True

    def trim(self) -> None:
        """Drop the oldest jobs from the file of operation numbers, if an older release, which kept every job,
        has let it grow too large.
        """
        with self._lock, dropping(OSError, CwError):
            epochs = self._read()
            if len(epochs) > _MAX_JOBS + 1:
                write_json(self._path, _without_oldest_jobs(epochs))


def _without_oldest_jobs(epochs: dict[str, int]) -> dict[str, int]:
    """Limit the epochs to those of the newest `_MAX_JOBS` jobs."""
    jobs = sorted(epochs.keys() - {_FORGOTTEN}, key=lambda job: epochs[job])
    if len(jobs) <= _MAX_JOBS:
        return epochs
    # Remember the highest epoch that is dropped, so that stale operations on those jobs are still refused.
    newest_dropped_job = jobs[-_MAX_JOBS - 1]
    forgotten_epoch = max(epochs.get(_FORGOTTEN, 0), epochs[newest_dropped_job])
    return {_FORGOTTEN: forgotten_epoch, **{job: epochs[job] for job in jobs[-_MAX_JOBS:]}}
