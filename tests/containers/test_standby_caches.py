"""cw-standby restores from the agents' caches."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

from cw_snapshot.coordinator.records.operation_records import operations_by_age, read_recoverable
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401
from tests.support.containers.lost_nodes import Ranks
from tests.support.containers.pods import NOTICE
from tests.support.containers.standbys import COUNT, counts, numbers
from tests.support.engine import eventually
from tests.support.lab.caches import cache_of, slow_store, store_away
from tests.support.lab.cluster import EXCHANGE, Cluster

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture
def lab(engine, make_lab):  # noqa: F811
    engine.environment["CW_SNAPSHOT_CACHE_SIZE"] = "1G"
    return make_lab(nodes=2, nics=1)


@pytest.mark.quick("standby-caches")
def test_the_store_is_away(engine, lab, podman, undisturbed):  # noqa: F811
    job = Ranks(engine, lab, podman)
    boxes = [job.rank(0, "n1"), job.rank(1, "n2")]
    snapshot = job.snapshot()
    for box in boxes:
        box.remove()
    with store_away(engine):
        boxes = [job.rank(0, "n2"), job.rank(1, "n1")]
        # Not "durable": the take does not wait long for a slow agent to note that.
        assert "from the caches)" in boxes[0].await_log(f"goes on from {snapshot}: it is the newest")
        assert job.finish() == undisturbed
    assert [box.wait() for box in boxes] == [0, 0]


def take_one(job, node: str) -> dict:
    return job.engine.ok("take", "one", *job.on_node(node), "--max-pause", "60s", "--json").json


@pytest.mark.slow
def test_one_container_on_the_partner_and_on_a_node_without_its_snapshot(engine, make_lab, podman):  # noqa: F811
    def start(node):
        box = job.agents[node].run(podman, "one", COUNT, *NOTICE, network=job.network()[0])
        assert counts(box), box.logs()
        return box

    def restored(node, snapshot):
        with store_away(engine):
            box = start(node)
        assert "from the caches)" in box.await_log(f"goes on from {snapshot}: it is the newest")
        assert numbers(box)[0] > 0
        return box

    engine.environment["CW_SNAPSHOT_CACHE_SIZE"] = "1G"
    job = Ranks(engine, make_lab(nodes=6, nics=1), podman)
    del engine.environment["CW_SNAPSHOT_CACHE_SIZE"]  # a command need not have the agent's settings
    box = start("n1")
    taken = take_one(job, "n1")
    assert (taken["notes"], taken["recoverable_seconds"] > 0) == ([], True)
    job.power_off("n1", box)
    restored("n2", taken["snapshot"]).remove()

    # n2 is not among the nodes after n3, and must not go on offering the old snapshot.
    box = restored("n3", taken["snapshot"])
    os.kill(box.pid, signal.SIGTERM)
    assert box.wait() == 75, box.logs()
    assert not list(cache_of(job, "n2").glob("one/*/pin.json"))
    with store_away(engine):
        assert job.agents["n2"].run(podman, "one", COUNT).wait() == 6
    box = start("n3")
    box.await_log("goes on from")
    taken = take_one(job, "n3")
    box.remove()
    restored("n3", taken["snapshot"])


@pytest.mark.slow
def test_one_container_whose_upload_hangs(engine, lab, podman):
    def recoverable():
        return next(filter(None, map(read_recoverable, operations_by_age(lab.folder / "nodes/n1"))), None)

    with slow_store(Cluster(engine, lab, EXCHANGE)) as store:
        job = Ranks(engine, lab, podman)
        box = job.agents["n1"].run(podman, "one", COUNT, network=job.network()[0])
        assert counts(box), box.logs()
        store.hold()
        taking = engine.start("take", "one", *job.on_node("n1"), "--max-pause", "60s")
        eventually("it is recoverable", recoverable)
        taking.kill()
        assert counts(box), box.logs()
        job.power_off("n1", box)
        store.hold(b"")
        box = job.agents["n2"].run(podman, "one", COUNT, network=job.network()[0])
        box.await_log(f"{recoverable()['snapshot']}: it is the newest (recoverable, from the caches)")
        assert counts(box) and numbers(box)[0] > 0


@pytest.mark.slow
def test_without_the_store_nothing_starts_from_the_beginning(engine, lab, podman):
    def refusal(**how):
        boxes = [job.rank(0, "n1", **how), job.rank(1, "n2", **how)]
        codes = {box.wait() for box in boxes}
        assert not any("goes on" in box.logs() or "beginning" in box.logs() for box in boxes)
        return codes

    job = Ranks(engine, lab, podman)
    boxes = [job.rank(0, "n1"), job.rank(1, "n2")]
    job.snapshot()
    for box in boxes:
        box.remove()
    for node in ("n1", "n2"):  # there, only the snapshot says whose job it is
        shutil.rmtree(lab.folder / "nodes" / node / "trees")
    shutil.rmtree(lab.folder / "nodes/n1/cluster-jobs")
    assert refusal(user=4321) == {9}
    with store_away(engine):
        assert refusal(user=4321) == {6}
        for node in ("n1", "n2"):
            for entry in cache_of(job, node).iterdir():
                shutil.rmtree(entry, ignore_errors=True)
        assert refusal() == {6}


@pytest.mark.slow
def test_a_snapshot_that_is_not_durable_while_the_store_hangs(engine, lab, podman, undisturbed):  # noqa: F811
    def recoverable():
        return next(filter(None, map(read_recoverable, operations_by_age(lab.folder / "nodes/n1"))), None)

    with slow_store(Cluster(engine, lab, EXCHANGE)) as store:
        job = Ranks(engine, lab, podman)
        boxes = [job.rank(0, "n1"), job.rank(1, "n2")]
        job.wait_steps(3)
        store.hold()
        taking = engine.start("take", "train", *job.on_node("n1"), "--max-pause", "60s")
        eventually("it is recoverable", recoverable)
        taking.kill()
        job.power_off("n2", boxes[1])
        boxes[0].remove()
        store.hold(b"")
        boxes = [job.rank(0, "n1"), job.rank(1, "n1")]
        boxes[0].await_log(f"{recoverable()['snapshot']}: it is the newest (recoverable, from the caches)")
        assert job.finish() == undisturbed
