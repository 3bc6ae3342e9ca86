"""The nodes keep the versions of a sharded training, whatever happens to agents, holders and the job."""

from __future__ import annotations

import json
import os
import signal
import stat
import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.mirror.folders import live_folder, memory_folder
from cw_snapshot.lab import agents
from tests.support.engine import eventually
from tests.support.lab.cluster import Cluster
from tests.support.lab.mirror import (
    SHARDED,
    await_listing,
    await_new_versions,
    mirror_processes,
    slots,
    undisturbed_sharded,
)

pytestmark = [pytest.mark.lab, pytest.mark.root]


class MirroredTraining(Cluster):
    def __init__(self, engine, lab, budget: str = "64M") -> None:
        super().__init__(engine, lab, SHARDED)
        self.train("n1,n2", run=("--nproc-per-node", "1", "--mirror", budget))

    def state_dir(self, node: str) -> Path:
        return self.lab.folder / "nodes" / node

    def assert_no_slots(self, *nodes: str) -> None:
        for node in nodes:
            eventually("the slots are gone", lambda at=node: not memory_folder(self.state_dir(at)), 20)
            eventually("the process is gone", lambda at=node: not mirror_processes(self.lab, at), 20)


@pytest.mark.quick("mirror")
def test_each_ranks_versions_reach_the_other_node_and_go_with_the_job(engine, make_lab):
    job = MirroredTraining(engine, make_lab(nodes=2, nics=1))
    mirror = await_new_versions(job, "n2", "n1")["mirror"]
    assert 0 < mirror["used_bytes"] == mirror["needed_bytes"] < mirror["budget_bytes"] == 64 << 20
    assert mirror["every_steps"] >= 1 and mirror["stall_seconds"] > 0
    memory = memory_folder(job.state_dir("n1"))
    assert stat.S_IMODE(memory.stat().st_mode) == 0o700
    assert {stat.S_IMODE(one.stat().st_mode) for one in memory.glob("train/*/*-?-?")} == {0o600}
    job.take("--max-pause", "60s")
    await_new_versions(job, "n2", "n1")
    assert "computed again; each copy stalls" in engine.ok("ps").err
    engine.ok("stop", "train")
    assert not list(memory.glob("train/*"))
    job.assert_no_slots("n1", "n2")
    assert not memory.exists()


@pytest.mark.slow
def test_the_mirror_follows_plans_a_migration_a_restore_and_a_death(engine, make_lab):
    job = MirroredTraining(engine, make_lab(nodes=3, nics=1))
    await_new_versions(job, "n2", "n1")
    engine.ok("take", "train", "--plan")
    engine.ok("migrate", "train", "--from", "n2", "--to", "n3", "--max-pause", "60s", "--plan")
    await_new_versions(job, "n2", "n1")
    assert "mirror" not in str(job.migrate("n2", "n3")["notes"])
    await_new_versions(job, "n3", "n1")
    job.assert_no_slots("n2")
    snapshot = job.take("--stop", "--max-pause", "60s")["snapshot"]
    job.assert_no_slots("n1", "n3")
    job.restore(snapshot, "n3,n1")  # each node has the address that the job knows the other by
    await_new_versions(job, "n1", "n3")
    job.wait_steps(10)
    job.lab.kill("n1")
    replay = engine.ok("recover", "train", "--proof-timeout", "100s", "--json").json["same_step"]
    assert replay["steps_lost"] == 0, replay
    await_new_versions(job, "n2", "n3")
    losses = job.finish()
    job.assert_no_slots("n2", "n3")
    assert losses == undisturbed_sharded(engine, sys.executable)


@pytest.mark.slow
def test_the_job_goes_on_without_agents_and_holders_and_the_mirror_comes_back(engine, make_lab):
    job = MirroredTraining(engine, lab := make_lab(nodes=2, nics=1))
    await_new_versions(job, "n2", "n1")
    os.kill(agents.agent_pid(lab.folder, lab.node("n2")), signal.SIGKILL)
    newest = max(slots(lab, "n2", "held"))
    eventually("it goes on without the agent", lambda: max(slots(lab, "n2", "held")) > newest)

    os.kill(*mirror_processes(job.lab, "n2"), signal.SIGKILL)
    job.wait_steps(10)
    assert (
        "don't reach n2"
        in json.loads((live_folder(job.state_dir("n1"), "train") / "links.json").read_text())["problems"]["0"]
    )
    steps = [
        {one.step for one in slots(lab, node, kind)} for node in ("n1", "n2") for kind in ("own", "held")
    ]
    assert set.intersection(*steps), "one version is whole everywhere"

    agents.start_missing(lab.plan, lab.folder)
    await_new_versions(job, "n2", "n1")

    for path in live_folder(job.state_dir("n2"), "train").glob("held-*"):
        os.truncate(path, 0)  # as deadly for the process as what a job can do to its own slots
    await_new_versions(job, "n2", "n1")


@pytest.mark.slow
def test_a_budget_that_is_too_small_only_costs_the_mirror(engine, make_lab):
    job = MirroredTraining(engine, make_lab(nodes=2, nics=1), "1M")
    listed = await_listing(engine, "its budget is 1 MiB")
    assert f"--mirror {-(-listed['mirror']['needed_bytes'] >> 20)}M" in listed["same_step"]
    assert listed["mirror"]["used_bytes"] <= 1 << 20
    job.take("--max-pause", "60s")
    job.wait_steps(10)


@pytest.mark.slow
def test_the_holder_is_in_another_zone_and_the_job_knows_its_own(engine, make_lab):
    lab = make_lab(nodes=4, nics=1)
    zones = {"n1": "a", "n2": "a", "n3": "b", "n4": "b"}
    lab.cluster_file.write_text(json.dumps(json.loads(lab.cluster_file.read_text()) | {"zones": zones}))
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    job = (
        "--",
        "sh",
        "-c",
        f"echo $CWSNAP_MIRROR $CWSNAP_ZONE > {engine.folder}/$NODE_RANK; exec sleep 1000",
    )
    assert (
        "needs another node"
        in engine.run("run", "--job-id", "one", "--nodes", "n1", "--mirror", "1G", *job).err
    )
    too_much = engine.run("run", "--job-id", "train", "--nodes", "n1,n2", "--mirror", "900T", *job)
    assert "give --mirror auto" in too_much.err
    engine.ok("run", "--job-id", "train", "--nodes", ",".join(zones), "--mirror", "1G", *job)
    for tree, (node, zone) in enumerate(zones.items()):
        told = engine.folder / str(tree)
        eventually("it knows", lambda file=told, own=zone: file.exists() and file.read_text() == f"1 {own}\n")
        holder = json.loads((live_folder(lab.folder / "nodes" / node, "train") / "holder.json").read_text())
        assert zones[holder["node"]] != zone
