"""A drill of a job on several nodes, while the job goes on."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.local import tree_store
from tests.lab.conftest import MakeLab
from tests.support.engine import COUNTER, Engine, consecutive, eventually
from tests.support.users import trail

pytestmark = [pytest.mark.lab, pytest.mark.root]


@pytest.mark.slow
def test_a_drill_has_nodes_of_its_own(engine: Engine, make_lab: MakeLab) -> None:
    lab = make_lab(nodes=2, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    job = ["--job-id", "counter", "--nodes", "n1,n2", "--nproc-per-node", "1"]
    command = ["--", sys.executable, "-u", "-c", COUNTER]
    engine.ok("run", *job, *command)
    stores = [tree_store(lab.folder / "nodes" / f"n{n + 1}", n) for n in range(2)]

    def lines() -> list[list[str]]:
        logs = [Path(store.find("counter").record.log).read_text() for store in stores]
        return [log.splitlines()[:-1] for log in logs]  # the last may be half written

    eventually("both count", lambda: min(map(len, lines())) > 3)
    engine.ok("take", "counter")
    report = engine.ok("drill", "latest:counter", "--for", "1s", "--json").json
    assert [rank["rank"] for rank in report["ranks"]] == [0, 1]
    assert all(rank["cpu_seconds"] > 0 for rank in report["ranks"])
    assert not list((engine.state / "drills").iterdir())
    drills = [
        (line["event"], line.get("outcome")) for line in trail(engine.state) if line["action"] == "drill"
    ]
    assert drills == [("begin", None), ("end", "ok")]
    assert all(map(consecutive, lines()))
    again = ["resume-or-run", *job, "--detach", "--json", *command]
    refused = engine.run(*again)
    assert (refused.code, refused.json["code"]) == (3, "cluster-job-runs")
    engine.ok("stop", "counter")
    assert engine.ok(*again).json["snapshot"] == report["snapshot"]
    before = lines()
    eventually(
        "both go on", lambda: all(len(now) > len(old) for now, old in zip(lines(), before, strict=True))
    )
    engine.ok("stop", "counter")
