"""`network disable` and `enable` under traffic, of which every byte is checked."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from benchmarks import net_chaos
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.gpu.nccl import plugin_control as net_control
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually
from tests.support.lab.links import links, talk
from tests.support.users import trail

pytestmark = [pytest.mark.lab, pytest.mark.root]
ENDLESS = "messages=100000000 rate=1000 size=20000"


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return net_chaos.build(tmp_path_factory.mktemp("traffic"))


def column(engine: Engine, name: str) -> list[Any]:
    return [link[name] for link in links(engine)]


@pytest.mark.quick("nic-maintenance")
def test_a_nic_leaves_and_returns(program: Path, engine: Engine, make_lab: MakeLab) -> None:
    lab = make_lab(nodes=2, nics=2)
    talk(engine, lab, program, ENDLESS)
    eventually("all lanes", lambda: column(engine, "lanes_up") == [1] * 4, 60)
    assert engine.run("network", "disable", "eth7", "--node", "n1").code == ExitCode.NOT_FOUND

    done = engine.ok("network", "disable", "eth1", "--node", "n1", "--within", "60s")
    assert done.out == "eth1 of n1 is disabled, and no job uses it\n"
    before = links(engine)
    assert (before[1]["state"], before[1]["lanes_up"], before[1]["failures"]) == ("disabled", 0, 0)
    eventually("it goes on", lambda: column(engine, "received")[0] > before[0]["received"] + 5_000_000, 60)
    assert column(engine, "received")[1] == before[1]["received"]

    # The sender's eth0 has the last lane.
    done = engine.run("network", "disable", "eth0", "--node", "n2", "--within", "1s", "--json")
    stays = {"job": "talk", "pid": before[2]["pid"], "cause": "no-other-path", "count": 1}
    assert (done.code, done.json["users"]) == (ExitCode.WARNINGS, [stays])
    engine.ok("network", "enable", "eth1", "--node", "n1")
    eventually("now it leaves", lambda: column(engine, "lanes_up") == [0, 1, 0, 1], 60)
    engine.ok("network", "enable", "eth0", "--node", "n2")
    eventually("all lanes again", lambda: column(engine, "lanes_up") == [1] * 4, 60)
    ends = [(line["action"], line["outcome"]) for line in trail(engine.state) if "outcome" in line]
    assert ends[-2:] == [("nic-enable", "ok")] * 2


@pytest.mark.slow
def test_the_mark_stays_with_the_node(program: Path, engine: Engine, make_lab: MakeLab) -> None:
    """A job that starts later avoids the NIC, and uses its namesake after a restore on other nodes."""
    lab = make_lab(nodes=4, nics=3)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    engine.ok("network", "disable", "eth1", "--node", "n1")
    engine.ok("network", "disable", "eth2", "--node", "n2")
    food = talk(engine, lab, program, "messages=2000 size=10000 feed=1000")

    def tell(*lines: str) -> None:
        for pid in set(column(engine, "pid")):
            for line in lines:
                assert net_control.request(pid, line)

    eventually("it talks", lambda: len(links(engine)) == 6, 60)
    food.write_text("1")
    eventually("half has come", lambda: sum(column(engine, "received")) == 10_000_000, 60)
    assert column(engine, "received")[:3] == [10_000_000, 0, 0]
    tell("quiesce 100")
    engine.ok("take", "talk", "--stop", "--max-pause", "2m")
    engine.ok("restore", "latest:talk", "--nodes", "n3,n4")
    moves = " ".join(
        f"{lab.node(old).nics[nic].ipv4.ip} {lab.node(new).nics[nic].ipv4.ip}"
        for old, new in (("n1", "n3"), ("n2", "n4"))
        for nic in range(3)
    )
    tell(f"remap {moves}", "resume")
    eventually("all lanes", lambda: column(engine, "state") == ["up"] * 6, 60)
    food.write_text("2")
    engine.ok("wait", "talk")
    assert '"messages":2000' in engine.ok("logs", "talk").out
