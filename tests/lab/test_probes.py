"""`network probe` on a leaf-spine lab. The benchmark `probes` has the larger lab, and weaker faults."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.run import always_on_verdict, probing, turn_on
from cw_snapshot.lab import agents, fabric, labs, namespaces, network
from cw_snapshot.lab.labs import Lab
from tests.support.engine import eventually

pytestmark = pytest.mark.lab
NODES = ["n1", "n2", "n3", "n4", "n5", "n6"]
Command = Callable[..., tuple[int, str]]


@pytest.fixture
def name() -> Iterator[str]:
    yield (name := f"probes{os.getpid()}")
    labs.down(name)


@pytest.fixture
def run(name: str, tmp_path: Path) -> Command:
    variables = {
        "CW_SNAPSHOT_CLUSTER": str(labs.FOLDER / name / "cluster.json"),
        "CW_SNAPSHOT_STATE_DIR": str(tmp_path),
    }

    def command(words: str) -> tuple[int, str]:
        program = [Path(sys.executable).with_name("cw-snapshot"), *words.split()]
        done = subprocess.run(
            program, env=os.environ | variables, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout or done.stderr

    return command


@pytest.fixture
def lab(name: str, run: Command) -> Lab:
    code, text = run("lab up --leaves 3 --spines 2 --node-count 6")
    assert code == 0 and "leaf3  n5 n6  spine1 spine2" in text, text
    # Earlier releases on this machine read it.
    record = json.loads((labs.FOLDER / name / "lab.json").read_text())
    assert list(record) == ["schema", "name", "nodes", "nics", "block"]
    return labs.find(name)


def named(verdict: Any, symptom: str = "loss") -> list[str]:
    return sorted(str(fault.link) for fault in verdict.faults if fault.symptom == symptom)


@pytest.mark.quick("probes")
def test_it_names_the_faulty_links_and_no_other(lab: Lab, run: Command) -> None:
    fabric.lift_icmp_limit(lab.plan)  # with the limit, these routes take 20 s to trace
    assert run("lab degrade spine2 leaf1 --loss 10%") == (0, "spine2 -> leaf1: 10 % loss\n")
    assert run("lab degrade leaf2 spine1 --loss 100%")[0] == run("lab degrade n5 leaf3 --queue 2ms")[0] == 0
    assert "n5:eth0 -> leaf3: a queue of 2 ms" in run(f"lab status --lab {lab.name}")[1]
    code, text = run("network probe --nics eth --for 6s --json")
    faults = {
        (one["link"]["source"], one["link"]["target"], one["symptom"]) for one in json.loads(text)["faults"]
    }
    # Its next switch is unknown: nothing passes that link, so no trace does.
    losses = {("spine2", "leaf1", "loss"), ("leaf2", "?", "loss")}
    assert code == 21 and {one for one in faults if one[2] == "loss"} == losses, text
    assert ("n5:eth0", "leaf3", "queue") in faults
    for link in ("spine2 leaf1", "spine1 leaf2", "n5 eth0"):
        assert run(f"lab reconnect {link}")[0] == 0
    assert not fabric.faults(lab.folder) and not namespaces.processes([lab.plan.switch])
    # A loaded machine may have queues of its own for a moment.
    code, text = next(
        (done for _ in range(5) if (done := run("network probe --nics eth --for 4s"))[0] == 0), (1, "")
    )
    assert code == 0 and "the network is clear: 24 of 24 links seen" in text.splitlines()[-1], text
    assert "one-way delay: " in text
    eventually(
        "the probers have ended",
        lambda: "cw-prober" not in namespaces.processes(lab.plan.namespaces).values(),
        10,
    )
    for words, status in {
        "lab degrade leaf1 leaf2 --loss 1%": 6,
        "lab degrade spine1 leaf2 --loss 0.01": 2,
        "lab up --leaves 2 --spines 2 --node-count 6": 3,
        "network probe --nics wlan": 3,
        "network probe --nodes n1": 2,
    }.items():
        assert run(words)[0] == status, words


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["3%", "100%"])
def test_routers_that_limit_their_answers(lab: Lab, run: Command, loss: str) -> None:
    inside = namespaces.command_prefix(lab.plan.namespace_of("spine2"))
    mask = subprocess.check_output([*inside, "cat", "/proc/sys/net/ipv4/icmp_ratemask"])
    assert int(mask) & 1 << 11, "time exceeded is limited"
    assert run(f"lab degrade spine2 leaf1 --loss {loss}")[0] == 0
    code, text = run("network probe --nics eth --for 25s --json")
    losses = [one["link"] for one in json.loads(text)["faults"] if one["symptom"] == "loss"]
    assert code == 21 and [(one["source"], one["target"]) for one in losses] == [("spine2", "leaf1")], text


@pytest.mark.slow
def test_dead_agents_and_moved_routes_are_not_blamed(lab: Lab, tmp_path: Path) -> None:
    settings = Settings(state_dir=tmp_path, cluster=lab.cluster_file)
    with probing(settings, NODES, "eth,mgmt", 0, 120, print) as probes:
        eventually(
            "it is clear", lambda: probes.verdict(required=NODES, symptoms=["loss"]).state == "clear", 60
        )
        fabric.set_cut(lab.plan, lab.folder, fabric.find_link(lab.plan, "leaf1", "spine1"), cut=True)
        os.kill(agents.agent_pid(lab.folder, lab.node("n6")), signal.SIGKILL)
        verdict = probes.verdict(required=NODES)
        assert named(verdict) == [] and list(verdict.silent) == ["n6"] and verdict.exit_code != 0
        assert "no router" in "".join(verdict.untraced.values())
        eventually("its prober has ended", lambda: not namespaces.processes([lab.node("n6").namespace]), 30)
        # Without names, a link is its addresses. An MTU fault spares small probes.
        namespaces.ip("-n", lab.plan.namespace_of("spine2"), "link", "set", "leaf2", "mtu", "1400")
        probes.file, names = replace(probes.file, switches={}), probes.file.switches
        eventually("both directions are named", lambda: len(named(probes.verdict())) == 2, 60)
        faults = [fault for fault in probes.verdict().faults if fault.symptom == "loss"]
        assert {names[fault.link.port] for fault in faults} == {"leaf2", "spine2"}
        assert all("compare the MTUs" in fault.evidence for fault in faults)
        network.cut(lab.plan, lab.node("n5"), "eth0", silent=False)
        pulled = eventually(
            "it has no carrier",
            lambda: [one for one in probes.verdict().faults if "carrier" in one.evidence],
            30,
        )
        assert [fault.link.source for fault in pulled] == ["n5:eth0"]


@pytest.mark.slow
def test_always_on_with_a_nic_that_loses_its_address_or_is_replaced(lab: Lab, tmp_path: Path) -> None:
    settings, node = Settings(state_dir=tmp_path, cluster=lab.cluster_file), lab.node("n2")
    turn_on(settings, NODES, "eth", 0)

    def ip(words: str) -> None:
        namespaces.ip("-n", node.namespace, *words.split())

    eventually("it is clear", lambda: always_on_verdict(settings, 6, NODES).state == "clear", 60)
    before = namespaces.ip("-n", node.namespace, "route", "show", "dev", "eth0").splitlines()
    ip("address flush dev eth0")
    os.kill(agents.agent_pid(lab.folder, node), signal.SIGKILL)
    eventually("its agent has ended", lambda: not namespaces.processes([node.namespace]), 30)
    lab.revive("n2")
    eventually("it is named", lambda: "n2:eth0" in str(named(always_on_verdict(settings, 6))), 60)
    ip("link delete eth0")
    port = node.nics[0]
    cable = [f"link add {port.name} type veth peer name eth0 netns {node.namespace}"]
    namespaces.batch([*cable, f"link set {port.name} master {port.bridge} up"], namespace=lab.plan.switch)
    for words in (f"address add {port.ipv4} dev eth0", "link set eth0 up"):
        ip(words)
    for route in (line for line in before if "via" in line):
        ip(f"route add {route} dev eth0")
    eventually("it is clear again", lambda: always_on_verdict(settings, 6, NODES).state == "clear", 90)
