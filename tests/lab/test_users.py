"""An ordinary user's job on nodes of a cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import COUNTER, Engine, eventually
from tests.support.users import PYTHON, Users, trail

pytestmark = pytest.mark.lab


@pytest.mark.slow
def test_nodes_check_the_owner_and_record_the_caller(engine: Engine, make_lab: MakeLab) -> None:
    lab = make_lab(nodes=2, nics=1)
    engine.environment |= {"CW_SNAPSHOT_CLUSTER": str(lab.cluster_file), "CW_SNAPSHOT_USER_NODES": "true"}
    users = Users(engine)
    engine.job("job", [PYTHON, "-c", COUNTER], "--user", "nobody", "--nodes", "n1", cwd=Path("/"))
    eventually("it counts", lambda: users.ok("logs", "job", "--tail", "1").out)
    assert users.run("stop", "job", user="daemon").code == 6

    # As if the id had been another owner's here, and a second coordinator had used it since.
    record = engine.store.cluster.find("job")
    assert record
    engine.store.cluster.save(replace(record, user="daemon", owner="uid:1"))
    assert users.run("logs", "job", user="daemon").code == 6
    assert users.run("take", "job", user="daemon").code and not engine.snapshots()
    users.run("stop", "job", user="daemon")
    engine.store.cluster.save(record)

    users.ok("take", "job", "--stop")
    engine.store.cluster.update(record, lease=30)  # only root can get one
    users.ok("restore", "latest:job", "--nodes", "n2")
    engine.ok("migrate", "job", "--from", "n2", "--to", "n1")
    users.ok("stop", "job")

    def ends(node: str) -> set[tuple[str, str, bool]]:
        lines = [line for line in trail(lab.folder / "nodes" / node) if line["event"] == "end"]
        assert all(line["who"]["address"].startswith("ipv") for line in lines)
        return {(line["action"], line["who"]["user"], line["outcome"] == "ok") for line in lines}

    eventually("the workers have ended", lambda: len(ends("n1")) + len(ends("n2")) >= 6)
    moved = ("migrate", "root", True)
    assert ends("n1") == {
        ("take", "daemon", False),
        ("take", "nobody", True),
        moved,
        ("stop", "nobody", True),
    }
    assert ends("n2") == {("restore", "nobody", True), moved}

    def logs() -> list[Path]:
        return list(lab.folder.glob("nodes/*/trees/*/jobs/job/*/output.log"))

    record, kept = engine.store.cluster.find("job"), logs()
    assert record and kept
    engine.store.cluster.save(replace(record, user="daemon", owner="uid:1"))
    users.run("rm-job", "job", user="daemon")
    assert logs() == kept
    engine.store.cluster.save(record)
    users.ok("rm-job", "job")
    assert not logs() and not engine.store.cluster.find("job") and engine.snapshots()
    assert ("remove", "nobody", True) in ends("n1") & ends("n2")
