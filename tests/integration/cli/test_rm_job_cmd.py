"""`rm-job` and `keep_ended_jobs_for` remove ended jobs, and nothing else."""

from __future__ import annotations

import json
import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs import removal
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE, PREPARED_FILE
from tests.support.cli.fixtures import Run


def test_only_rm_job_removes_a_job(run: Run, ended_job: JobRecord, snapshot: str, state: Path) -> None:
    mistaken = run("rm", "done")
    assert mistaken.code == 6 and "rm-job done" in mistaken.err
    assert run("rm").code == run("rm-job", "..").code == 2
    assert run("rm-job", "done", "llama").code == 6
    with job_lock(JobStore(state).lock_path("done"), "done"):
        assert run("rm-job", "done").code == 3
    assert Path(ended_job.log).exists()
    assert run("rm-job", "done").code == 0
    assert not list((state / "jobs").iterdir())
    assert snapshot in run("list").out


@pytest.mark.root
def test_a_user_leaves_the_logs_of_the_ids_earlier_owner(ended_job: JobRecord, state: Path) -> None:
    own = state / "jobs/done/1"
    own.mkdir()
    log, status = str(own / "output.log"), str(own / "status.json")
    JobStore(state).save(replace(ended_job, incarnation=1, owner="uid:1", log=log, status=status))
    assert not removal.remove(state, "done", 2)
    assert removal.remove(state, "done", 1)
    assert Path(ended_job.log).exists() and not own.exists() and not JobStore(state).knows("done")


def test_jobs_expire_by_their_end(ended_job: JobRecord, state: Path) -> None:
    settings, jobs, day = Settings(state), ClusterJobStore(state), 86400
    assert settings.keep_ended_jobs_for is None
    jobs.save(ClusterJob("stopped", 0, ["n1"], [], "", stopped=True))
    jobs.save(ClusterJob("runs", 0, ["n1"], [], ""))
    os.utime(state / "jobs/done/job.json", (1, 1))  # it began long ago
    list(removal.expire(settings, time.time() - day))
    assert (JobStore(state).names(), jobs.names()) == (["done"], ["runs", "stopped"])
    list(removal.expire(settings, time.time() + day))
    assert (JobStore(state).names(), jobs.names()) == ([], ["runs"])


@pytest.mark.parametrize("runs_again", [False, True])
def test_the_audit_trail_says_whether_an_expiry_removed_the_job(ended_job, state, monkeypatch, runs_again):
    jobs = ClusterJobStore(state)
    jobs.save(ClusterJob("stopped", 0, ["n1"], [], "", stopped=True))
    before = time.time() + 60
    action = removal.audit.action

    def between_the_checks(settings, name, *, job, **fields):
        if runs_again and job == "done":
            os.utime(ended_job.log, (before + 1, before + 1))
        if runs_again and job == "stopped":
            jobs.save(ClusterJob("stopped", 1, ["n1"], [], ""))
        return action(settings, name, job=job, **fields)

    monkeypatch.setattr(removal.audit, "action", between_the_checks)
    list(removal.expire(Settings(state), before))
    lines = [json.loads(line) for line in (state / "audit.jsonl").read_text().splitlines()]
    removed = {line["job"]: line["removed"] for line in lines if line["event"] == "end"}
    assert removed == {"done": not runs_again, "stopped": not runs_again}
    assert JobStore(state).names() + jobs.names() == (["done", "stopped"] if runs_again else [])


@pytest.mark.parametrize("name", [PREPARED_FILE, FOOTPRINT_FILE])
def test_what_a_move_has_left_stays(run: Run, ended_job: JobRecord, state: Path, name: str) -> None:
    (left := JobStore(state).folder("done") / name).write_text("{}")
    refused = run("rm-job", "done")
    assert refused.code == 3 and "settle" in refused.err
    list(removal.expire(Settings(state), time.time() + 60))
    assert left.exists() and Path(ended_job.log).exists()
