"""Jobs whose pids mean nothing here: a lock tells whether they run."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.errors import JobNotRunningError, JobOutOfSightError, PartOfJobError
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobState, JobStore
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.records.liveness import RUNNING_LOCK
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs

FOREIGN = 1
"""No namespace has that inode."""


@pytest.fixture
def record(tmp_path: Path) -> JobRecord:
    """A job with our own pid as that of its cw-init."""
    own = tmp_path / "jobs" / "job" / "0"
    own.mkdir(parents=True)
    (own / "output.log").touch()
    return JobRecord(
        id="job",
        incarnation=0,
        command=["train"],
        folder="/",
        log=str(own / "output.log"),
        status=str(own / "status.json"),
        init=os.getpid(),
        init_starttime=procfs.read_stat(os.getpid()).starttime,
        root=2,
        boot=procfs.boot_id(),
        started="2026-01-02T03:04:05+00:00",
        space=procfs.own_pid_namespace(),
        inside=FOREIGN,
    )


@contextmanager
def locked(record: JobRecord) -> Iterator[None]:
    """As its cw-init does."""
    fd = os.open(Path(record.status).with_name(RUNNING_LOCK), os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def state(store: JobStore, record: JobRecord) -> JobState:
    store.save(record)
    return store.find(record.id).state


def test_the_lock_tells_where_pids_do_not(tmp_path: Path, record: JobRecord) -> None:
    store, foreign = JobStore(tmp_path), replace(record, space=FOREIGN)
    with locked(record):
        assert state(store, record) is JobState.RUNNING
        assert state(store, foreign) is JobState.ELSEWHERE
        assert state(store, replace(foreign, boot="another machine's")) is JobState.ELSEWHERE
    assert state(store, foreign) is JobState.LOST
    Path(record.status).write_text('{"exit_code": 0, "signal": 0}')
    assert state(store, foreign) is JobState.ENDED


def test_a_job_of_an_older_version_runs_while_its_log_is_written(tmp_path: Path, record: JobRecord) -> None:
    store, old = JobStore(tmp_path), replace(record, space=0, inside=0)
    assert state(store, old) is JobState.RUNNING
    unseen = replace(old, init_starttime=1)
    with Path(record.log).open("a"):
        assert state(store, unseen) is JobState.ELSEWHERE
    with Path(record.log).open():  # as `logs --follow` does
        assert state(store, unseen) is JobState.LOST


@pytest.mark.parametrize(
    ("inside", "error"), [(FOREIGN, JobOutOfSightError), (procfs.own_pid_namespace(), PartOfJobError)]
)
def test_nothing_is_done_to_a_job_out_of_sight(
    tmp_path: Path, record: JobRecord, inside: int, error: type[CwError]
) -> None:
    store = JobStore(tmp_path)
    with locked(record):
        store.save(replace(record, space=FOREIGN, inside=inside))
        for act in (store.running, store.refuse_if_running, store.next_incarnation):
            with pytest.raises(error):
                act("job")
        with pytest.raises(error):
            stop(store, "job", timedelta())
    with pytest.raises(JobNotRunningError):
        store.running("job")
    store.refuse_if_running("job")
