"""The runner and the status ask a node once for all its jobs."""

from __future__ import annotations

import os
import signal

import pytest

from cw_snapshot.coordinator.admin.status import cluster_status
from cw_snapshot.coordinator.admin.status.outages import JobAnswers
from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.cluster.jobs import tree_states
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from tests.support.engine import alive, eventually

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_only_a_job_that_lacks_a_tree_is_asked_for_by_itself(engine, make_lab, monkeypatch):
    lab = make_lab(nodes=2, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    settings = Settings(engine.state, cluster=lab.cluster_file)
    whole = [f"job{number}" for number in range(5)]
    for job in (*whole, "broken"):
        engine.ok("run", "--job-id", job, "--nodes", "n1,n2", "--", "sleep", "1000")
    store = ClusterJobStore.of(settings)
    pid = tree_states(store.find("broken"), Cluster.load(lab.cluster_file))[1].pid
    os.kill(pid, signal.SIGKILL)
    eventually("the tree has ended", lambda: not alive(pid))

    asked = set()
    job_call = AgentClient.job_call
    monkeypatch.setattr(
        AgentClient, "job_call", lambda self, job, *more: asked.add(job) or job_call(self, job, *more)
    )
    answers = cluster_status.survey(settings, store.active(), store_usable=True)
    states = {answer.job: answer.state for answer in answers if isinstance(answer, JobAnswers)}
    assert sorted(job for job, state in states.items() if state == "running") == whole
    assert [job.id for job in running_jobs(settings, Instant.now(), print, AllocationEndTimes())] == whole
    assert asked == {"broken"}
