"""Thousands of connections between two nodes of a job."""

import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import NoProgress
from tests.support.engine import eventually
from tests.support.lab.cluster import Cluster

pytestmark = pytest.mark.lab

JOB = [sys.executable, "-u", Path(__file__).parents[1] / "support/jobs/connections.py"]


def goes_on(cluster: Cluster) -> None:
    def rounds() -> int:
        return cluster.engine.ok("logs", "train").out.count("round")

    before = rounds()
    eventually("more rounds", lambda: rounds() >= before + 6, 120)


def test_the_default_limit_of_the_pause_grows(cluster: Cluster) -> None:
    engine = cluster.engine
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", *JOB, "2100")
    eventually("all are connected", lambda: engine.ok("logs", "train").out.count("ready") == 2)

    def limit(given: str | None, *, moving: bool) -> float:
        settings = load_settings(engine.environment, {"max_pause": given})
        site = ClusterExecutor(engine.store, settings, [])
        with site.session("plan", "train", None, NoProgress()):
            site.fit_pause_limit("train", ["n1", "n2"], moving=moving)
            seconds = site.settings.pause_limit.total_seconds()
        assert site.settings == settings  # the next take counts again
        return seconds

    assert (limit(None, moving=False), limit(None, moving=True), limit("5s", moving=True)) == (7, 11, 5)


@pytest.mark.slow
@pytest.mark.alone  # it must stay within the default limit of the pause
@pytest.mark.timeout(1200)
def test_taken_moved_and_restored_elsewhere(cluster: Cluster) -> None:
    engine = cluster.engine
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", *JOB, "16000")
    goes_on(cluster)
    print(engine.ok("take", "train", env=engine.environment).out)  # within the default limits
    print(engine.ok("migrate", "train", "--from", "n1", "--to", "n3", env=engine.environment).out)
    goes_on(cluster)
    assert "tcp-outside" not in str(cluster.take("--stop"))
    cluster.restore("latest:train", "n4,n1")
    goes_on(cluster)
