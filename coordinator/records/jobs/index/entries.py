"""The index of one folder of job records: the jobs that may be running, and the last ones that have ended.

An entry of the index is an empty file named after a job. Invariant: every job whose record says that it runs
has an entry. A writer of a record first creates a new entry, and keeps it locked until the record is in
place. A reader deletes an entry only if it saw the entry unlocked, and then found that the job has ended. So
no process waits for another, and one that is killed leaves at worst a needless entry.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.directory import NoStateDirError, make_private_dir, sync_folder
from cw_snapshot.coordinator.records.liveness import lock_is_held

RECENT = 200
"""How many ended jobs are remembered for the status page and shell completion. At most twice as many are
kept.
"""


class JobIndex:
    """An index of the jobs that may be running. Its entries are empty files named `JOB@RANDOM`. Any number of
    processes may use it at once.

    :param kind: the name of the folder of job records that it covers, in the state directory.
    :param durable: sync new entries to disk. That is needed for jobs on other nodes, which outlive a crash of
        this machine.
    """

    def __init__(self, state_dir: Path, kind: str, *, durable: bool = False) -> None:
        self._folder = state_dir / "running" / kind
        self._records = state_dir / kind
        self._durable = durable

    def entries(self) -> dict[str, list[str]]:
        """Return, by job id, the names of the empty files that mark the job as possibly running."""
        entries_by_job: dict[str, list[str]] = {}
        for name in _names(self._folder):
            if not name.startswith("."):
                entries_by_job.setdefault(name.partition("@")[0], []).append(name)
        return entries_by_job

    @contextmanager
    def adding(self, job: str) -> Iterator[None]:
        """Mark a job as possibly running, with an index file that stays locked so that nobody removes it.
        Write the job's record within this context.
        """
        with self._create_locked_file(f"{job}@{runtime.token_hex(8)}"):
            if self._durable:
                sync_folder(self._folder)
            yield

    def add_missing(self, jobs: Iterable[str]) -> bool:
        """Add jobs whose records exist already to the index of running jobs. Return False if the state
        directory is full or read-only.
        """
        try:
            for job in set(jobs) - self.entries().keys():
                with self.adding(job):
                    pass
        except (OSError, NoStateDirError) as error:
            log_dropped(error)
            return False
        return True

    def drop(self, job: str, entries: Iterable[str], is_over: Callable[[], bool]) -> bool:
        """Remove a job that seems to have ended from the index of running jobs. File system errors are
        ignored.

        :param is_over: reads the record again to confirm that the job has ended. Its answer is returned.
        """
        # Look at the locks before the record. An entry is unlocked only after its record was written, so
        # `is_over` can't miss a start that one of these entries stands for.
        unlocked_entries = [name for name in entries if lock_is_held(self._folder / name) is False]
        if not is_over():
            return False
        with dropping(OSError):
            for name in unlocked_entries:
                (self._folder / name).unlink(missing_ok=True)
            self.note_ended([job])
        return True

    def note_ended(self, jobs: Iterable[str]) -> None:
        """Add jobs to the list of recently ended ones. Pass the oldest first."""
        ended_folder = self._folder / ".ended"
        ended_folder.mkdir(mode=0o700, exist_ok=True)
        for job in jobs:
            (ended_folder / job).touch(0o600)
        names = _names(ended_folder)
        if len(names) > 2 * RECENT:
            oldest_first = sorted(names, key=lambda name: (ended_folder / name).stat().st_mtime_ns)
            for name in oldest_first[:-RECENT]:
                (ended_folder / name).unlink(missing_ok=True)

    def recent(self) -> set[str]:
        """Return the ids of the jobs that may be running or have ended recently, or of all jobs if there are
        only a few. Some of the ids may no longer have a job record.
        """
        names = {*self.entries(), *_names(self._folder / ".ended")}
        with dropping(FileNotFoundError), os.scandir(self._records) as records:
            first_records = list(islice(records, RECENT + 1))
            if len(first_records) <= RECENT:
                names.update(entry.name.removesuffix(".json") for entry in first_records)
        return names

    def is_complete(self) -> bool:
        """Return whether the index lists every job that may be running, so that no scan is needed."""
        with dropping(OSError):
            return (self._folder / ".complete").exists()
        return False

    def mark_complete(self) -> None:
        with self._create_locked_file(".complete"):
            pass

    @contextmanager
    def _create_locked_file(self, name: str) -> Iterator[None]:
        """Create an empty file that is already locked when it appears under its name, and hold the lock."""
        if not self._folder.is_dir():
            for folder in (self._folder.parent, self._folder):
                sync_folder(make_private_dir(folder).parent)
        draft = self._folder / f".{runtime.token_hex(8)}.tmp"
        fd = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            draft.replace(self._folder / name)
            yield
        finally:
            os.close(fd)
            draft.unlink(missing_ok=True)


def _names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        return []
