"""`links JOB` names the node or link that was slowed, and `network test` the link that was cut."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.cluster import agents
from cw_snapshot.coordinator.diagnostics.links.stragglers import StragglerMonitor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.lab import namespaces, network
from cw_snapshot.lab.labs import Lab
from tests.lab.conftest import MakeLab
from tests.support.build import JOBS
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import TRAINING, Cluster
from tests.support.lab.slow_ranks import ONE_RANK, PROFILED

pytestmark = [pytest.mark.lab, pytest.mark.root]


def on(lab: Lab, node: str, command: str) -> str:
    return namespaces.run([*namespaces.command_prefix(lab.node(node).namespace), *command.split()])


def throttle(lab: Lab, node: str, nic: str, rate: str) -> None:
    on(lab, node, f"tc qdisc replace dev {nic} root tbf rate {rate} burst 32kb latency 50ms")


def watch(cluster: Cluster) -> StragglerMonitor:
    job = ClusterJobStore(cluster.engine.state).find("train")
    assert job is not None
    return StragglerMonitor(job, agents.Cluster.load(cluster.lab.cluster_file))


def wait_for(cluster: Cluster, kind: str, node: str | None) -> Any:
    """The first such verdict. None before it may blame another node."""
    watching, deadline = watch(cluster), time.monotonic() + 150
    while True:
        verdict = watching.check()
        print(verdict)
        if (verdict.kind, verdict.node) == (kind, node):
            return verdict
        assert verdict.node in (None, node), verdict
        assert time.monotonic() < deadline, verdict
        time.sleep(2)


def faults(engine: Engine, *options: str) -> tuple[int, set[str]]:
    done = engine.run("network", "test", "--json", *options)
    assert done.code in (0, 20, 21), done.err
    print(done.json["faults"], done.json["networks"], done.json["seconds"])
    return done.code, {" ".join([one["state"], one["kind"], *one["nics"]]) for one in done.json["faults"]}


@pytest.mark.slow
def test_the_profiler_goes_with_its_job(engine: Engine, make_lab: MakeLab) -> None:
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), ())
    late = engine.folder / "late"
    late.write_text("1")
    engine.job("train", [*PROFILED, JOBS / "profiled.py", late], "--nodes", "n1,n2", *ONE_RANK)
    assert wait_for(cluster, "node", "n2").rank == 1
    cluster.take("--stop")
    assert watch(cluster).check().kind == "unknown"
    cluster.restore("latest:train", "n1,n3")
    assert wait_for(cluster, "node", "n3").rank == 1
    eventually("it is shown", lambda: "for: node n3" in engine.ok("links", "train", "--last", "9s").out, 90)


@pytest.mark.slow
def test_cut_links_are_named(engine: Engine, make_lab: MakeLab) -> None:
    lab = Cluster(engine, make_lab(nodes=3, nics=2), ()).lab
    for node in lab.plan.members:
        for port in node.nics:
            throttle(lab, node.name, port.nic, "50mbit")  # saves CPU time
    network.cut(lab.plan, lab.node("n2"), "eth0", silent=False)
    network.cut(lab.plan, lab.node("n3"), "eth1", silent=True)
    options = ("--nodes", "n1,n2,n3", "--nics", "eth", "--within", "3m", "--factor", "inf")
    assert faults(engine, *options) == (21, {"dead nic n2:eth0", "dead nic n3:eth1"})
    eventually("nothing listens on the NICs", lambda: "%eth" not in on(lab, "n1", "ss -Htln"), 30)
    refused = engine.run("network", "test", "--nodes", "n1,n2,n3", "--within", "1s")
    assert (refused.code, "--within 5s" in refused.err) == (3, True)
    on(lab, "n2", "ip address flush dev eth0")
    assert faults(engine, *options, "--nics", "eth0") == (21, {"dead nic n2:eth0"})


@pytest.mark.slow
def test_bad_links_of_every_kind(engine: Engine, make_lab: MakeLab) -> None:
    lab = Cluster(engine, make_lab(nodes=4, nics=5), ()).lab
    for node in lab.plan.members:
        for port in node.nics:
            throttle(lab, node.name, port.nic, "100mbit")
    options = ("--nodes", "n1,n2,n3,n4", "--nics", "eth", "--within", "20s")
    assert faults(engine, *options) == (0, set())
    throttle(lab, "n2", "eth0", "20mbit")
    assert faults(engine, *options) == (20, {"slow nic n2:eth0"})

    def drop(node: str, nic: int, which: str) -> None:
        on(lab, node, "nft add table ip bad { chain in { type filter hook input priority 0 ; } ; }")
        on(lab, node, f"nft add rule ip bad in iif eth{nic} {which} drop")

    drop("n1", 1, f"ip saddr {lab.node('n4').nics[1].ipv4.ip}")
    for near, far in product(("n1", "n2"), ("n3", "n4")):
        drop(near, 2, f"ip saddr {lab.node(far).nics[2].ipv4.ip}")
    drop("n3", 3, "meta length gt 600")
    drop("n4", 4, "meta length gt 600 numgen random mod 100 lt 30")
    assert faults(engine, *options)[1] == {
        "slow nic n2:eth0",
        "dead pair n1:eth1 n4:eth1",
        "dead switch n1:eth2 n2:eth2",
        "dead nic n3:eth3",
        "slow nic n4:eth4",
    }


def renice(pid: int, value: int) -> None:
    os.setpriority(os.PRIO_PROCESS, pid, value)
    if (group := Path(f"/proc/{pid}/autogroup")).exists():  # it overrides the process's value (sched(7))
        group.write_text(str(value))


@contextmanager
def crowded(pid: int) -> Iterator[None]:
    """The process's computing thread gets a small share of one processor."""
    before = os.sched_getaffinity(pid)
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as rival:
        try:
            for one in (pid, rival.pid):
                os.sched_setaffinity(one, {min(before)})
            renice(pid, 10)
            yield
        finally:
            rival.kill()
            renice(pid, 0)
            os.sched_setaffinity(pid, before)


@pytest.mark.slow
def test_a_training_with_a_slow_node_and_a_slow_link(engine: Engine, make_lab: MakeLab) -> None:
    program = (TRAINING[0], "--backend", "cwsnap", "--steps", "1000000", "--workers", "0")
    cluster = Cluster(engine, make_lab(nodes=4, nics=2), program)
    cluster.slow.unlink()
    cluster.train("n1,n2,n3", "env", "CWSNAP_NET_IFNAME=eth", *PROFILED, run=ONE_RANK, world=3)
    for _ in range(3):
        wait_for(cluster, "none", None)
    links = engine.ok("links", "train", "--json").json["links"]
    with crowded(next(link["pid"] for link in links if link["node"] == "n2")):
        wait_for(cluster, "node", "n2")
    throttle(cluster.lab, "n3", "eth1", "10mbit")
    assert wait_for(cluster, "link", "n3").link == "n3:eth1"
    print(engine.ok("links", "train", "--last", "8s").out)
    on(cluster.lab, "n3", "tc qdisc del dev eth1 root")
    cluster.take("--stop")
    cluster.restore("latest:train", "n1,n2,n3")
    wait_for(cluster, "none", None)
    cluster.migrate("n2", "n4")
    wait_for(cluster, "none", None)
