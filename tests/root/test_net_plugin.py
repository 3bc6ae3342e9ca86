"""A job whose ranks speak through the net plugin rests for its snapshot, and goes on after the restore."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import net_chaos
from cw_snapshot.snapshot.native import net_plugin
from cw_snapshot.snapshot.network.nccl import plugin_control as net_control
from tests.engine import Engine, eventually

pytestmark = pytest.mark.root


def test_rests_for_its_snapshot(engine: Engine, tmp_path: Path) -> None:
    """The program checks every message, before and after."""
    program = net_chaos.build(tmp_path)
    engine.environment["CWSNAP_NET_IFNAME"] = "=lo"
    options = ("messages=3000", "rate=1000", "size=20000")
    engine.job("talk", [program, net_plugin(), "both", tmp_path, *options])

    def carried() -> int:
        answer = net_control.request(engine.root("talk"), "stats") or {"communicators": []}
        return sum(lane["bytes"] for comm in answer["communicators"] for lane in comm["lanes"])

    eventually("it talks", carried)
    assert net_control.request(engine.root("talk"), "quiesce 100")
    before = carried()
    engine.take("talk", "--stop")
    engine.restore("latest:talk")
    assert carried() == before
    assert net_control.request(engine.root("talk"), "resume")
    assert engine.run("wait", "talk").code == 0, engine.log("talk")
    assert '"messages":3000' in engine.log("talk")[-1]
