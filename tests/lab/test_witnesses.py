"""Leases in a cluster with a real etcd: a tree never runs twice, whichever node is cut off."""

from __future__ import annotations

import sys
from itertools import groupby
from typing import Any

import pytest

from cw_snapshot.coordinator.records.jobs.local import JobState, tree_store
from cw_snapshot.lab import namespaces
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import Cluster

pytestmark = [pytest.mark.lab, pytest.mark.root]

WRITER = """
import os, sys, time
with open(f"{sys.argv[1]}/writes.{os.environ['NODE_RANK']}", "a", buffering=1) as out:
    while True:
        print(os.readlink("/proc/self/ns/net"), file=out)
        time.sleep(0.05)
"""


class Writers(Cluster):
    """A job whose trees keep appending to a shared file which node they are on."""

    def run(self, nodes: list[str]) -> None:
        command = (sys.executable, "-c", WRITER, self.engine.folder)
        self.engine.ok(
            "run", "--job-id", "train", "--nodes", ",".join(nodes), "--lease", "12s", "--", *command
        )

    @property
    def record(self) -> Any:
        (job,) = self.engine.ok("ps", "--json").json["cluster_jobs"]
        return job

    def writers(self, tree: int) -> list[str]:
        """The network namespaces that have written for a tree, in the order of their turns."""
        path = self.engine.folder / f"writes.{tree}"
        return [name for name, _ in groupby(path.read_text().split("\n")[:-1] if path.exists() else ())]

    def replace(self, tree: int, *options: str) -> Any:
        """Recover the job, and check that the tree's old node wrote nothing after its new one began."""
        before = self.writers(tree)
        report = self.engine.ok("recover", "train", "--proof-timeout", "100s", "--json", *options).json
        node = report["trees"][tree]["from"]
        eventually("the new tree writes", lambda: self.writers(tree) != before)
        self.wait_lost(node, tree)
        assert self.writers(tree)[:-1] == before
        return report

    def wait_lost(self, node: str, tree: int) -> None:
        store = tree_store(self.lab.folder / "nodes" / node, tree)
        eventually("the old tree is gone", lambda: store.find("train").state is not JobState.RUNNING, 60)


@pytest.fixture
def job(engine: Engine, make_lab: MakeLab) -> Writers:
    return Writers(engine, make_lab(nodes=4, nics=1, etcd=True), ())


@pytest.mark.quick("witnesses")
def test_a_plain_node_and_then_a_witness_are_cut_off(job: Writers) -> None:
    job.run(["n4", "n3"])
    assert job.record["witnesses"] == ["n1", "n3", "n2"]
    eventually("both write", lambda: job.writers(0) and job.writers(1))
    job.take()

    job.lab.isolate("n4")
    assert job.replace(0, "--spares", "n1")["proofs"] == {"n4": "lease"}
    job.lab.rejoin("n4")

    job.lab.isolate("n3")
    assert "one more dead witness ends job train" in job.engine.ok("ps").err
    policy = job.engine.folder / "policy.yaml"
    policy.write_text("version: 1\npolicies: [{name: p, selector: {job_id: train}, schedule: {every: 1h}}]\n")
    policy.chmod(0o600)
    assert "one more dead witness ends job train" in job.engine.ok("policy", "explain", policy).err
    assert job.replace(1, "--spares", "n2")["proofs"] == {"n3": "lease"}
    assert job.record["witnesses"] == ["n1", "n2", "n4"]
    assert "witness" not in job.engine.ok("ps").err


@pytest.mark.slow
def test_a_witness_that_reaches_etcd_and_no_other_node(job: Writers) -> None:
    job.run(["n4", "n3"])
    eventually("both write", lambda: job.writers(0) and job.writers(1))
    job.take()
    others = ", ".join(job.lab.node(name).address for name in ("n1", "n2", "n4"))
    chain = f"chain in {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}"
    nft = [*namespaces.command_prefix(job.lab.node("n3").namespace), "nft"]
    namespaces.run([*nft, f"table ip cut {{ {chain}; }}"])
    job.wait_lost("n3", 1)
    assert job.record["state"] == "partial", "the other tree still has two of three witnesses"
    job.replace(1, "--broken", "n3", "--spares", "n2")
    assert job.record["lease"] == 12


@pytest.mark.slow
def test_a_job_whose_witnesses_die_is_told_so_and_gets_others(engine: Engine, make_lab: MakeLab) -> None:
    job = Writers(engine, make_lab(nodes=6, nics=1, etcd=True), ())
    job.run(["n6"])
    eventually("it writes", lambda: job.writers(0))
    job.take()
    dead = [node for node in job.record["witnesses"] if node != "n6"][:3]
    for node in dead:
        job.lab.kill(node)
    job.wait_lost("n6", 0)
    notes = engine.ok("recover", "train", "--json").json["notes"]
    assert any("lease was not renewed" in note and ", ".join(dead) in note for note in notes), notes
    record = job.record
    assert (record["lease"], len(record["witnesses"])) == (12, 3) and not set(dead) & set(record["witnesses"])
