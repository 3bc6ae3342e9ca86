"""Containers that wait beside a running job: second standbys of a rank, and spares for any tree."""

from __future__ import annotations

import os
import signal

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.standbys import destinations_for, waiting_standbys
from tests.lab.conftest import make_lab  # noqa: F401
from tests.support.containers.pods import NOTICE, Pods
from tests.support.containers.standbys import COUNT, counts, numbers
from tests.support.engine import eventually
from tests.support.lab.cluster import EXCHANGE

pytestmark = [pytest.mark.root, pytest.mark.lab]


class Counters(Pods):
    """A job of two containers that don't talk to each other."""

    def container(self, node: str, rank: int, *options: str):
        words = ("--nnodes", "2", "--node-rank", str(rank), *NOTICE, *options)
        return self.agents[node].run(self.podman, "train", COUNT, *words, network=self.network()[0])

    def waiting(self, *nodes: str) -> list:
        cluster = Cluster.load(self.lab.cluster_file)
        return waiting_standbys("train", cluster, nodes or None)

    def start_job(self) -> list:
        boxes = [self.container("n1", rank) for rank in (0, 1)]
        assert all(map(counts, boxes)), [box.logs() for box in boxes]
        return boxes


@pytest.fixture
def pods(engine, make_lab, podman):  # noqa: F811
    return Counters(engine, make_lab(nodes=2, nics=1), podman, EXCHANGE)


@pytest.mark.quick("spare-containers")
def test_waiting_containers_are_listed_and_a_spare_ends_with_its_job(pods):
    boxes = pods.start_job()
    second, spare = pods.container("n2", 0), pods.container("n2", 2, "--wait", "40s")
    second.await_log("is already running")
    eventually("the spare has seen the job", lambda: any(one.has_seen_job for one in pods.waiting()))
    for _ in range(20):
        assert [one.tree for one in destinations_for(pods.waiting("n2"), 0, "uid:0")] == [0, 2]
    assert [one.tree for one in destinations_for(pods.waiting(), 1, "uid:0")] == [2]
    assert pods.waiting("n1") == destinations_for(pods.waiting(), 0, "uid:1") == []
    for box in (second, *boxes):
        box.remove()
    assert (spare.wait(), numbers(spare)) == (0, []), spare.logs()


@pytest.mark.slow  # it waits for --wait to pass
def test_a_spare_outlasts_its_wait_and_its_agent(pods):
    pods.start_job()
    spare = pods.container("n2", 2, "--wait", "15s")
    eventually("it waits", pods.waiting)
    assert pods.container("n2", 1, "--wait", "16s").wait() == 3
    pods.agents["n2"].kill()
    spare.await_log("waiting for the agent")
    pods.agents["n2"].start()
    eventually("it waits again", lambda: [one.has_seen_job for one in pods.waiting()] == [True])


@pytest.mark.slow  # a missing container may be merely late
@pytest.mark.parametrize("lost", [0, 1])
def test_a_spare_gets_the_tree_of_a_container_that_does_not_come_back(pods, lost):
    boxes, spare = pods.start_job(), pods.container("n2", 2)
    eventually("it has seen the job", lambda: any(one.has_seen_job for one in pods.waiting()))
    os.kill(boxes[0].pid, signal.SIGTERM)
    assert [box.wait() for box in boxes] == [75, 75]
    other = pods.container("n1", 1 - lost)
    assert counts(spare), (spare.logs(), other.logs())
    assert numbers(spare)[0] == numbers(boxes[lost])[-1] + 1
    spare.await_log("goes on from")
    os.kill(spare.pid, signal.SIGTERM)
    assert [spare.wait(), other.wait()] == [75, 75], spare.logs()
    assert ("saved as" in spare.logs()) == (lost == 0)


@pytest.mark.slow  # it waits for --wait to pass
def test_a_spare_does_not_start_a_job(pods):
    spare, first = pods.container("n2", 2, "--wait", "4s"), pods.container("n1", 0, "--wait", "4s")
    assert [(box.wait(), numbers(box)) for box in (first, spare)] == [(3, []), (3, [])]
