"""A move that meets other commands, mistakes, and what an earlier move has left."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.directory import make_private_dir, write_json
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore, OpenMigration
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE
from cw_snapshot.lab import network
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from tests.support.engine import eventually
from tests.support.lab.cluster import Cluster

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.timeout(600)]

SLOW_TO_END = """
import mmap, os, signal, sys, time
def once(*_):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.mkdir(sys.argv[1] + "/asked")
signal.signal(signal.SIGTERM, once)
shared = mmap.mmap(-1, 16 << 20)
shared.write(bytes(16 << 20))
os.mkdir(sys.argv[1] + "/ready")
while True:
    time.sleep(0.2)
"""


@pytest.fixture
def pair(engine, make_lab):
    cluster = Cluster(engine, make_lab(nodes=2, nics=1), ())
    command = (sys.executable, "-Sc", SLOW_TO_END, engine.folder)
    engine.ok("run", "--job-id", "job", "--nodes", "n1", "--", *command)
    eventually("it is ready", (engine.folder / "ready").exists, 60)
    return cluster


@pytest.mark.slow
def test_a_job_does_not_escape_stop_by_moving(pair, engine):
    words = [sys.executable, "-m", "cw_snapshot.cli", "stop", "job", "--kill-after", "300s"]
    stop = engine.other_process(words, env=engine.environment)
    eventually("it got SIGTERM", (engine.folder / "asked").exists, 60)
    assert engine.run("migrate", "job", "--from", "n1", "--max-pause", "60s").code in (0, 10)
    assert stop.wait(60) == 0
    assert "python" not in pair.jobs().values()


@pytest.mark.slow
def test_a_move_that_cannot_be_recorded_is_found_later(pair, engine):
    record = Path(engine.environment["CW_SNAPSHOT_STATE_DIR"], "cluster-jobs", "job.json")
    migrate = ("migrate", "job", "--max-pause", "60s", "--json")
    subprocess.run(["mount", "--bind", record, record], check=True)  # a mount point can't be replaced
    try:
        done = engine.run(*migrate, "--from", "n1")
    finally:
        subprocess.run(["umount", record], check=True)
    assert (done.code, done.json["code"]) == (10, "move-unrecorded")
    pair.assert_empty("n1")
    engine.ok(*migrate, "--from", "n2", "--to", "n1", "--plan")


@pytest.mark.slow
def test_plans_and_remains(pair, engine):
    plan = ("migrate", "job", "--from", "n1", "--plan", "--max-pause", "60s", "--json")
    told = engine.ok(*plan).json
    assert told["bytes"] >= told["changing_bytes"] >= 16 << 20, "shared memory travels in the pause"
    assert engine.run(*plan, "--interface", "absent0").json["code"] == "no-link-interface"

    (aside := engine.folder / "door.cw-arriving").mkdir()
    left = PausedTree("an earlier boot", 1, 0, (), sockets=(str(engine.folder / "door"),))
    write_json(
        make_private_dir(pair.lab.folder / "nodes/n2/trees/0/jobs/job") / FOOTPRINT_FILE, left.to_json()
    )
    assert tree_store(pair.lab.folder / "nodes/n2", 0).index.add_missing(["job"])
    eventually("the agent has cleaned up", lambda: not aside.exists(), 60)

    jobs = ClusterJobStore(Path(engine.environment["CW_SNAPSHOT_STATE_DIR"]))
    after = asdict(replace(jobs.find("job"), nodes=["gone"]))
    jobs.save_migration(OpenMigration("earlier", "job", "gone", ["n1", "gone"], after, "went"))
    settled = engine.run("settle", "job", "--assume-dead", "gone", "--json")
    assert (settled.code, settled.json["code"]) == (10, "moved-tree-lost")
    jobs.save(replace(jobs.find("job"), nodes=["n1"]))


@pytest.mark.slow
def test_pages_take_the_interfaces_that_connect(engine, make_lab):
    cluster = Cluster(engine, make_lab(nodes=2, nics=3), ())
    engine.ok("run", "--job-id", "job", "--nodes", "n1", "--", "sleep", "1000")
    move = ("migrate", "job", "--from", "n1", "--to", "n2", "--max-pause", "60s", "--json")
    network.cut(cluster.lab.plan, source := cluster.lab.node("n1"), "eth2", silent=True)
    assert not engine.ok(*move, "--plan", "--interface", "eth1", "--interface", "eth0").json["notes"]
    notes = [note for note in engine.ok(*move).json["notes"] if "no pages come from" in note]
    assert len(notes) == 1 and str(source.nics[2].ipv4.ip) in notes[0]
