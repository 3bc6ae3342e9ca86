"""Trees on different nodes store their common chunks once, without the coordinator."""

from __future__ import annotations

import shutil
import sys
from typing import Any

import pytest

from cw_snapshot.lab import agents, namespaces
from cw_snapshot.lab.labs import Lab
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually

pytestmark = pytest.mark.lab

REPLICA_BYTES = 16 << 20
REPLICA = f"""
import hashlib, mmap, os, time
weights = mmap.mmap(-1, {REPLICA_BYTES}, mmap.MAP_PRIVATE)
for block in range({REPLICA_BYTES >> 14}):
    weights.write(hashlib.shake_128(b"%d" % block).digest(1 << 14))
rank = os.environ["NODE_RANK"]
os.mkdir("ready." + rank)
while not os.path.exists("report"):
    time.sleep(0.2)
os.symlink(hashlib.sha256(weights).hexdigest(), "digest." + rank)
"""


def take_replicas(engine: Engine, lab: Lab, nodes: list[str]) -> Any:
    """Take a job with one replica on each node, and check that each is restored with the same bytes."""
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    where = ("--nodes", ",".join(nodes))
    engine.ok("run", "--job-id", "same", *where, "--", sys.executable, "-S", "-c", REPLICA)
    eventually("all are ready", lambda: len(list(engine.folder.glob("ready.*"))) == len(nodes), 120)
    taken = engine.ok("take", "same", "--stop", "--json").json
    shutil.rmtree(engine.repository / "index")  # the groups' locations suffice, for the next take too
    engine.ok("restore", taken["snapshot"], *where)
    again = engine.ok("take", "same", "--json").json
    assert again["pages"]["known_bytes"] > 0.9 * REPLICA_BYTES * len(nodes)
    (engine.folder / "report").touch()
    eventually("all report", lambda: len(list(engine.folder.glob("digest.*"))) == len(nodes), 120)
    assert len({path.readlink() for path in engine.folder.glob("digest.*")}) == 1
    return taken


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [3, pytest.param(8, marks=pytest.mark.slow)])
def test_replicas_in_a_group_are_stored_once(engine: Engine, make_lab: MakeLab, replicas: int) -> None:
    nodes = [f"n{number + 1}" for number in range(replicas)]
    taken = take_replicas(engine, make_lab(nodes=replicas, nics=1), nodes)
    assert taken["pages"]["peer_bytes"] > (replicas - 1.2) * REPLICA_BYTES
    assert "claims-link" not in {finding["code"] for finding in taken["findings"]}


@pytest.mark.slow
def test_behind_a_firewall_each_tree_stores_its_own(engine: Engine, make_lab: MakeLab) -> None:
    lab = make_lab(nodes=2, nics=1)
    only_the_agent = (
        "add table inet wall; add chain inet wall input { type filter hook input priority 0 ; }; "
        f"add rule inet wall input iif != lo tcp dport != {agents.PORT} tcp flags syn reject with tcp reset"
    )
    namespaces.run([*namespaces.command_prefix(lab.node("n1").namespace), "nft", only_the_agent])
    taken = take_replicas(engine, lab, ["n1", "n2"])
    assert taken["pages"]["new_bytes"] > 2 * REPLICA_BYTES
    (warning,) = (finding for finding in taken["findings"] if finding["code"] == "claims-link")
    assert "n2" in warning["evidence"] and "refused" in warning["evidence"]
