"""`ps` lists running jobs, with --all the others too."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.cli.base.command import CommandContext
from cw_snapshot.coordinator.cluster import jobs
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from tests.support.cli.fixtures import Run


def test_ended_jobs(run: Run, ended_job: JobRecord) -> None:
    assert run("ps", "--json").json == {"schema": "cw-snapshot/ps/1", "jobs": [], "cluster_jobs": []}
    (job,) = run("ps", "--all", "--json").json["jobs"]
    assert (job["id"], job["state"], job["exit_code"]) == ("done", "ended", 7)
    text = run("ps", "--all").out
    assert "train --fast" in text
    assert "JOB" in text.splitlines()[0]


def test_a_damaged_record_hides_no_other(run: Run, state: Path, ended_job: JobRecord) -> None:
    for folder, name in ((state / "jobs" / "torn", "job.json"), (state / "cluster-jobs", "part.json")):
        folder.mkdir()
        (folder / name).write_text("{}")
    done = run("ps", "--all", "--json")
    assert [job["id"] for job in done.json["jobs"]] == ["done"]
    assert "job torn" in done.err
    assert "job part" in done.err


def test_a_command_with_control_characters(run: Run, state: Path, ended_job: JobRecord) -> None:
    command = ["train\x1b[31m", "x" * 1000]
    JobStore(state).save(replace(ended_job, command=command))
    text = run("ps", "--all").out
    assert "\x1b" not in text
    assert "train?[31m" in text
    assert max(map(len, text.splitlines())) < 350
    assert run("ps", "--all", "--json").json["jobs"][0]["command"] == command


def test_jobs_on_nodes_that_can_not_be_asked(run: Run, state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CW_SNAPSHOT_CLUSTER", raising=False)
    for name in ("one", "two"):
        ClusterJobStore(state).save(ClusterJob(name, 0, ["n1"], ["train"], "2026-01-01T00:00:00+00:00"))
    ClusterJobStore(state).save(
        ClusterJob("stopped", 0, ["n1"], ["train"], "2026-01-01T00:00:00+00:00", stopped=True)
    )
    done = run("ps")
    assert [line.split()[:2] for line in done.out.splitlines()[1:]] == [
        ["one", "unknown"],
        ["two", "unknown"],
    ]
    assert done.err.count("CW_SNAPSHOT_CLUSTER") == 1, "why, once"
    assert not [line for line in done.out.splitlines() if line.endswith(" ")]


@pytest.mark.parametrize(
    ("told", "state_of_job"), [(wire.JobFacts.RUNNING, "running"), (wire.JobFacts.LOST, "ended")]
)
def test_a_stopped_job_may_run_again(
    run: Run, state: Path, monkeypatch: pytest.MonkeyPatch, told: wire.JobFacts.State, state_of_job: str
) -> None:
    """Another machine may have brought it back."""
    ClusterJobStore(state).save(
        ClusterJob("one", 0, ["n1"], ["train"], "2026-01-01T00:00:00+00:00", stopped=True)
    )
    monkeypatch.setattr(CommandContext, "cluster", lambda _: None)
    monkeypatch.setattr(jobs, "tree_states", lambda *_: {0: wire.JobFacts(state=told)})
    (found,) = run("ps", "--all", "--json").json["cluster_jobs"]
    assert found["state"] == state_of_job
