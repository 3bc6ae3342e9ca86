"""`ps` lists running jobs, with --all the others too."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.cli.base.command import CommandContext
from cw_snapshot.coordinator.cluster import jobs
from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from tests.support.cli.fixtures import Run
from tests.support.coordinator.jobs import cluster
from tests.support.coordinator.witnesses import Witnesses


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
    monkeypatch.setattr(CommandContext, "cluster", lambda _: cluster())
    monkeypatch.setattr(jobs, "tree_states", lambda *_: {0: wire.JobFacts(state=told)})
    (found,) = run("ps", "--all", "--json").json["cluster_jobs"]
    assert found["state"] == state_of_job


@pytest.fixture
def site(state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Witnesses:
    """Three jobs with a lease on n4 and n5."""
    site = Witnesses(tmp_path, monkeypatch)
    file = tmp_path / "cluster.json"
    tls = {"authority": "ca.pem", "certificate": "c.pem", "key": "c.key"}
    file.write_text(json.dumps({"schema": SCHEMA, "nodes": site.cluster.nodes, **tls}))
    file.chmod(0o600)
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(file))
    monkeypatch.setattr(CommandContext, "cluster", lambda _: site.cluster)
    for name in "abc":
        ClusterJobStore(state).save(site.start(name)[0])
    return site


def causes(run: Run) -> list[str | None]:
    return [job["down"] for job in run("ps", "--json").json["cluster_jobs"]]


def test_a_dead_node_is_waited_for_once_and_not_at_all_if_it_is_marked(
    run: Run, state: Path, site: Witnesses
) -> None:
    site.dead = {"n3", "n5"}
    assert causes(run) == ["n5 does not answer"] * 3
    assert (site.calls["n3"], site.calls["n5"]) == (1, 2), "one call, and for the cause one probe"

    (state / "node-states").mkdir(mode=0o700)
    (state / "node-states/n5.fenced").touch(mode=0o600)
    site.calls.clear()
    assert causes(run) == ["n5 is off"] * 3
    assert site.calls["n5"] == 0


def test_the_jobs_are_asked_together(run: Run, site: Witnesses) -> None:
    all_trees = asyncio.Barrier(6)
    site.on_job_call = lambda: asyncio.wait_for(all_trees.wait(), 20)
    assert [job["state"] for job in run("ps", "--json").json["cluster_jobs"]] == ["running"] * 3


def test_a_job_without_an_agent_is_down_only_if_more_shows_it(run: Run, site: Witnesses) -> None:
    site.without_agent = {"n5"}
    down = ["n5 is up, but its agent does not run"] * 3
    assert causes(run) == [None] * 3
    site.trees["n4"] = wire.JobFacts(state=wire.JobFacts.ENDED, exit_code=1)
    assert causes(run) == down, "its peer has crashed"
    site.trees.clear()
    site.time += 31
    assert causes(run) == down, "its lease has run out"
