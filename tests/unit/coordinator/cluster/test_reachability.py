"""A listing of many jobs does not wait for a dead node once for each."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.jobs import discovery
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from tests.support.coordinator.witnesses import Witnesses


def test_the_runners_list_of_jobs(tmp_path, monkeypatch):
    site = Witnesses(tmp_path, monkeypatch)
    monkeypatch.setattr(Cluster, "load", lambda _: site.cluster)
    job = ClusterJob("j", 0, ["n4", "n5"], [], "2026-01-01T00:00:00+00:00")
    known = [replace(job, id=f"j{number}") for number in range(6)]
    settings = Settings(tmp_path, cluster=tmp_path / "cluster.json")

    def calls_to_n5():
        site.calls.clear()
        store = ClusterJobStore(tmp_path)
        jobs = discovery._cluster_jobs(
            settings, store, known, Instant.now(), print, None, lambda _: False, list
        )
        assert len(list(jobs)) == len(known)
        return site.calls["n5"]

    assert calls_to_n5() == 7, "an agent that can't list its trees gets one call for each job"
    site.dead.add("n5")
    assert calls_to_n5() == 3
