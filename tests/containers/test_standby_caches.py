"""cw-standby restores from the agents' caches."""

from __future__ import annotations

import shutil

import pytest

from cw_snapshot.coordinator.records.operation_records import operations_by_age, read_recoverable
from tests.containers.lost_nodes import Ranks
from tests.engine import eventually
from tests.lab.caches import cache_of, slow_store, store_away
from tests.lab.cluster import EXCHANGE, Cluster
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401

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
        boxes[0].await_log(f"goes on from {snapshot}: it is the newest (durable, from the caches)")
        assert job.finish() == undisturbed
    assert [box.wait() for box in boxes] == [0, 0]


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
