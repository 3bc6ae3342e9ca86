"""A job of more trees than fit in a group: those that hold replicas meet from the second take on."""

from __future__ import annotations

import sys

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually

pytestmark = [pytest.mark.lab, pytest.mark.slow]

TREES, SHARDS, SHARD_BYTES = 9, 3, 64 << 20
JOB = f"""
import hashlib, mmap, os, time
weights = mmap.mmap(-1, {SHARD_BYTES}, mmap.MAP_PRIVATE)
rank = int(os.environ["NODE_RANK"])
for step in range(3):
    weights.seek(0)
    for block in range({SHARD_BYTES >> 14}):
        weights.write(hashlib.shake_128(b"%d %d %d" % (step, rank % {SHARDS}, block)).digest(1 << 14))
    os.mkdir("ready%d.%d" % (step, rank))
    while not os.path.exists("go%d" % step):
        time.sleep(0.2)
"""


def test_replicas_meet_in_the_second_take(engine: Engine, make_lab: MakeLab) -> None:
    """Grouped in order, the last tree is alone, and stores its shard a second time."""
    lab = make_lab(nodes=TREES, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    nodes = ",".join(node.name for node in lab.plan.members)
    engine.ok("run", "--job-id", "job", "--nodes", nodes, "--", sys.executable, "-S", "-c", JOB)

    def shards_left_to_peers(step: int) -> float:
        eventually("all are ready", lambda: len(list(engine.folder.glob(f"ready{step}.*"))) == TREES, 120)
        pages = engine.ok("take", "job", "--max-pause", "60s", "--json").json["pages"]
        (engine.folder / f"go{step}").touch()
        return float(pages["peer_bytes"] / SHARD_BYTES)

    shards_left_to_peers(0)  # it also counts the libraries, which the second take knows
    assert round(shards_left_to_peers(1)) == TREES - SHARDS
    engine.ok("verify", "latest:job")
    engine.ok("stop", "job")
