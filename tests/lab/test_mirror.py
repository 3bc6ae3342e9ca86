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
from cw_snapshot.lab import agents, namespaces
from tests.support.engine import eventually
from tests.support.lab.cluster import Cluster
from tests.support.lab.mirror import SHARDED, await_listing, slots, undisturbed_sharded

pytestmark = [pytest.mark.lab, pytest.mark.root]


class MirroredTraining(Cluster):
    def __init__(self, engine, lab, budget: str = "64M") -> None:
        super().__init__(engine, lab, SHARDED)
        self.train("n1,n2", run=("--nproc-per-node", "1", "--mirror", budget))

    def state_dir(self, node: str) -> Path:
        return self.lab.folder / "nodes" / node

    def await_new_versions(self, *holders: str) -> dict:
        """Wait until each rank's holder has a version of a step that has not run yet."""
        step = max(int(line.split()[1]) for line in (self.out / "losses.0").read_text().splitlines()[:-1])

        def are_held() -> bool:
            return all(
                any(one.rank == rank and one.step > step + 1 for one in slots(self.lab, node, "held"))
                for rank, node in enumerate(holders)
            )

        try:
            eventually(f"{holders} have versions after step {step}", are_held, 20)
        except AssertionError as error:
            logs = [path.read_text() for path in self.lab.folder.glob("nodes/*/mirror/train/*/log")]
            logs += [path.read_text() for path in self.lab.folder.glob("nodes/*/mirror/train/*/links.json")]
            raise AssertionError(
                "\n".join([str(error), self.engine.ok("ps").err, *logs, *self.logs()])
            ) from error
        return await_listing(self.engine, "ready")

    def mirror_process(self, node: str) -> list[int]:
        here = namespaces.processes([self.lab.node(node).namespace])
        return [pid for pid, name in here.items() if name == "cw-mirror"]

    def assert_no_slots(self, *nodes: str) -> None:
        for node in nodes:
            eventually("the slots are gone", lambda at=node: not memory_folder(self.state_dir(at)), 20)
            eventually("the process is gone", lambda at=node: not self.mirror_process(at), 20)


@pytest.mark.quick("mirror")
def test_each_ranks_versions_reach_the_other_node_and_go_with_the_job(engine, make_lab):
    job = MirroredTraining(engine, make_lab(nodes=2, nics=1))
    mirror = job.await_new_versions("n2", "n1")["mirror"]
    assert 0 < mirror["used_bytes"] == mirror["needed_bytes"] < mirror["budget_bytes"] == 64 << 20
    assert mirror["every_steps"] >= 1 and mirror["stall_seconds"] > 0
    memory = memory_folder(job.state_dir("n1"))
    assert stat.S_IMODE(memory.stat().st_mode) == 0o700
    assert {stat.S_IMODE(one.stat().st_mode) for one in memory.glob("train/*/*-?-?")} == {0o600}
    job.take("--max-pause", "60s")
    job.await_new_versions("n2", "n1")
    assert "computed again; each copy stalls" in engine.ok("ps").err
    engine.ok("stop", "train")
    assert not list(memory.glob("train/*"))
    job.assert_no_slots("n1", "n2")
    assert not memory.exists()


@pytest.mark.slow
def test_the_mirror_follows_plans_a_migration_a_restore_and_a_death(engine, make_lab):
    job = MirroredTraining(engine, make_lab(nodes=3, nics=1))
    job.await_new_versions("n2", "n1")
    engine.ok("take", "train", "--plan")
    engine.ok("migrate", "train", "--from", "n2", "--to", "n3", "--max-pause", "60s", "--plan")
    job.await_new_versions("n2", "n1")
    assert "mirror" not in str(job.migrate("n2", "n3")["notes"])
    job.await_new_versions("n3", "n1")
    job.assert_no_slots("n2")
    snapshot = job.take("--stop", "--max-pause", "60s")["snapshot"]
    job.assert_no_slots("n1", "n3")
    job.restore(snapshot, "n3,n1")  # each node has the address that the job knows the other by
    job.await_new_versions("n1", "n3")
    job.wait_steps(10)
    job.lab.kill("n1")
    replay = engine.ok("recover", "train", "--proof-timeout", "100s", "--json").json["same_step"]
    assert replay["steps_lost"] == 0, replay
    job.await_new_versions("n2", "n3")
    losses = job.finish()
    job.assert_no_slots("n2", "n3")
    assert losses == undisturbed_sharded(engine, sys.executable)


@pytest.mark.slow
def test_the_job_goes_on_without_agents_and_holders_and_the_mirror_comes_back(engine, make_lab):
    job = MirroredTraining(engine, lab := make_lab(nodes=2, nics=1))
    job.await_new_versions("n2", "n1")
    os.kill(agents.agent_pid(lab.folder, lab.node("n2")), signal.SIGKILL)
    newest = max(slots(lab, "n2", "held"))
    eventually("it goes on without the agent", lambda: max(slots(lab, "n2", "held")) > newest)

    os.kill(*job.mirror_process("n2"), signal.SIGKILL)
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
    job.await_new_versions("n2", "n1")

    for path in live_folder(job.state_dir("n2"), "train").glob("held-*"):
        os.truncate(path, 0)  # as deadly for the process as what a job can do to its own slots
    job.await_new_versions("n2", "n1")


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
