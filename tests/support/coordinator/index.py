"""What `test_index.py` shares with other tests."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, new_record
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.process.launch import LaunchedTree


def record_of(store: JobStore, job: str, *, runs: bool, incarnation: int = 0, owner: str = "") -> JobRecord:
    stat, own = procfs.read_stat(os.getpid()), store.folder(job) / str(incarnation)
    own.mkdir(parents=True, exist_ok=True)
    launched, status = LaunchedTree(stat.pid, stat.starttime, 1), own / "status.json"
    record = new_record(
        job, incarnation, launched, root=1, command=["x"], folder="/", log="/log", status=status
    )
    if not runs:
        end(record)
    return replace(record, owner=owner)


def end(record: JobRecord) -> None:
    Path(record.status).write_text('{"exit_code": 0, "signal": 0}')


def on_nodes(job: str, **fields: object) -> ClusterJob:
    return replace(ClusterJob(job, 0, ["n1", "n2"], ["x"], "2026-01-01T00:00:00+00:00"), **fields)
