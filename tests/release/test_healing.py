"""Today's policy runner heals a job that an earlier release has started, by that release's records."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.release.installation import TODAY, Command, Installation
from tests.release.scenario import NODES
from tests.support.engine import Engine
from tests.support.lab.cluster import Cluster
from tests.support.lab.healing import Runner
from tests.support.release.upgrade import COUNTER, assert_counts_on, restart_agent

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]

_PATIENT = ("--max-pause", "60s")
_LEASE = "10s"


@pytest.fixture(params=["fourth", "previous"])
def released(engine: Engine, lasting: Path, request: pytest.FixtureRequest) -> Command:
    engine.environment["PATH"] += f":{TODAY.parent}"  # for etcd
    return Command(Installation(lasting, request.getfixturevalue(request.param)).python, engine)


@pytest.fixture(params=["directory", "etcd"])
def cluster(released: Command, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    options = ["--etcd"] if request.param == "etcd" else []
    with released.lab(*options, nodes=3) as lab:
        yield Cluster(released.engine, lab, ())


@pytest.fixture
def runner(cluster: Cluster) -> Iterator[Runner]:
    made = Runner(cluster)
    made.selects = "'*'"
    yield made
    made.stop()


def test_a_running_job_is_healed_and_stopped_jobs_stay_down(
    released: Command, cluster: Cluster, runner: Runner
) -> None:
    """The stopped jobs have all that a recovery needs: a snapshot, a spare, and a lease that runs out."""
    for job in ("stopped", "taken"):
        released("run", "--job-id", job, "--lease", _LEASE, *NODES, "--", "sleep", "3600")
    released("take", "stopped", *_PATIENT)
    released("stop", "stopped")
    released("take --stop", "taken", *_PATIENT)
    released("run", "--job-id", "train", "--lease", _LEASE, *NODES, "--", *COUNTER)
    assert_counts_on(cluster.engine, 2)
    released("take", "train", *_PATIENT)
    for node in ("n1", "n2", "n3"):
        restart_agent(cluster.lab, node)
    runner.start("on_node_loss: recover", f"recover: {{lease: {_LEASE}}}")
    runner.says("watching n1, n2")

    cluster.lab.kill("n2", confirmed=False)
    runner.says("recovered from the durable snapshot")
    runner.says("(healed")
    assert_counts_on(cluster.engine, 2)
    jobs = {job["id"]: job for job in Command(TODAY, cluster.engine)("ps --all")["cluster_jobs"]}
    assert {name: job["incarnation"] for name, job in jobs.items()} == {"train": 1, "stopped": 0, "taken": 0}
    assert (jobs["train"]["state"], jobs["train"]["nodes"]) == ("running", ["n1", "n3"])
    assert jobs["train"]["lease"] == 10
    assert "sleep" not in cluster.jobs().values()
    for job in ("stopped", "taken"):
        assert f'job_id="{job}"' not in runner.metrics.read_text()
