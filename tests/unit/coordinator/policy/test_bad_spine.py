"""What a policy runner makes of the fabric probes: its metrics, and the migrations that it leaves undone."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.diagnostics.fabric.monitor import FabricMonitor, LatestVerdict
from cw_snapshot.coordinator.diagnostics.links.stragglers import Straggler
from cw_snapshot.coordinator.policy.healing.health_checker import HealthReport
from cw_snapshot.coordinator.policy.healing.health_issues import (
    issues_from_readings,
)
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.protocol.messages.topics import HealthAnswer
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from tests.support.coordinator.ward import Ward, nic_reading
from tests.support.fabric_verdicts import verdict

SPINE = verdict(["spine2 -> leaf2"])
SLOW_LINK = Straggler("link", "n2", link="n2:eth0")
NOW = timedelta()


def ward_with(folder: Path, network, straggler=None, nic=None) -> Ward:
    ward = Ward(folder)
    ward.job, ward.verdict = replace(ward.job, nodes=["n1", "n2"]), straggler or ward.verdict
    ward.supervisor.context.fabric = Mock(**{"fresh.return_value": LatestVerdict(network)})
    issues = list(issues_from_readings("n2", HealthAnswer(nics=[nic] if nic else []), ward.rules.migrate))
    ward.check_health = lambda _, nodes, *__, **___: HealthReport([*issues] if "n2" in nodes else [])
    return ward


def repair(ward: Ward) -> None:
    ward.supervisor.context.fabric.fresh.return_value = LatestVerdict(verdict())


def test_a_job_stays_while_a_spine_explains_its_slow_link(tmp_path):
    ward = ward_with(tmp_path, SPINE, SLOW_LINK)
    ward.wait(times=10)
    ward.supervisor.context.fabric.fresh.return_value = LatestVerdict(verdict(["leaf2 -> spine2"]))
    ward.wait(times=10)
    [said] = [line for line in ward.log if "not migrating from n2 (slow)" in line]
    assert "spine2 -> leaf2: 50 of 1,000" in said
    assert (ward.commands, ward.events(), ward.supervisor.straggler) == ([], [], SLOW_LINK)
    repair(ward)
    ward.wait(times=2)
    assert not ward.commands, "the checks during the fault do not count"
    ward.wait()
    assert ward.job.nodes == ["n1", "a"]


@pytest.mark.parametrize(
    ("network", "straggler"),
    [
        (None, SLOW_LINK),
        (verdict(candidates=["spine2 -> leaf2"]), SLOW_LINK),
        (verdict(["spine2 -> leaf2", "leaf2 -> n2:eth0"]), SLOW_LINK),
        (replace(SPINE, nodes=frozenset({"n1", "n3"})), SLOW_LINK),
        (replace(SPINE, silent={"n2:eth1": "it has no port"}), SLOW_LINK),
        (SPINE, Straggler("node", "n2")),
    ],
    ids=["no probes", "unsure", "its own link too", "not probed", "a NIC is left out", "a slow process"],
)
def test_a_job_moves_unless_the_probes_clear_the_node(tmp_path, network, straggler):
    ward = ward_with(tmp_path, network, straggler)
    ward.wait(times=3)
    assert ward.job.nodes == ["n1", "a"]


def test_a_lossy_spine_explains_errors_until_they_have_left_the_window(tmp_path):
    ward = ward_with(tmp_path, SPINE, nic=nic_reading(name="eth0", errors=10**6))
    ward.wait(times=20)
    repair(ward)
    ward.wait(ward.rules.migrate.window.total_seconds())
    assert not ward.commands
    assert sum("not migrating from n2 (nic)" in line for line in ward.log) == 1
    ward.wait()
    assert ward.job.nodes == ["n1", "a"]


@pytest.mark.parametrize(("symptom", "counts"), [("loss", {"flaps": 99}), ("queue", {"errors": 10**6})])
def test_no_spine_explains_a_lost_carrier_and_no_queue_errors(tmp_path, symptom, counts):
    network = replace(SPINE, faults=[replace(SPINE.faults[0], symptom=symptom)])
    ward = ward_with(tmp_path, network, nic=nic_reading(name="eth0", **counts))
    ward.wait()
    assert ward.job.nodes == ["n1", "a"]


def samples(monitor: FabricMonitor, election=None) -> dict[tuple[str, ...], float]:
    metrics = PolicyMetrics(election=election, fabric=monitor)
    metrics.update({}, set())
    found = [one for family in metrics.collect() for one in family.samples if "_network_" in one.name]
    return {(one.name.partition("_network_")[2], *one.labels.values()): one.value for one in found}


def test_metrics_follow_the_readings():
    away, log = ClusterStoreUnreachableError(store="etcd", why="no answer"), []
    network = verdict(["spine2 -> leaf2"], unknown=["leaf1 -> spine1"])
    monitor = FabricMonitor(Mock(side_effect=[away, network, away, away, None]), log.append)
    monitor.fresh(NOW)
    assert (samples(monitor), log) == ({}, []), "a cluster without probes hears nothing of them"
    reading = monitor.fresh(NOW)
    assert monitor.fresh(timedelta(hours=1)) is reading
    assert {key: value for key, value in samples(monitor).items() if value} == {
        ("verdict", "faulty"): 1,
        ("fault_ratio", "spine2", "leaf2", "", "loss"): 0.05,
        ("links", "seen"): 47,
        ("links", "unknown"): 1,
        ("read_timestamp_seconds",): reading.at,
    }
    assert samples(monitor, Mock(leads=False, **{"status.has_store": False})) == {}
    for _ in range(2):
        monitor.fresh(NOW)
        assert [key for key, value in samples(monitor).items() if value] == [("verdict", "unread")]
    assert len(log) == 1
    monitor.fresh(NOW)
    assert samples(monitor) == {}


def test_a_reading_that_hangs_delays_no_metrics():
    begun, ended = threading.Event(), threading.Event()
    monitor = FabricMonitor(lambda: begun.set() or (ended.wait(60) and SPINE))
    monitor.follow(timedelta(days=1))
    assert begun.wait(60)
    assert samples(monitor) == {}
    assert monitor.cpu_seconds() > 0
    ended.set()
    assert monitor.fresh(timedelta(days=1)).verdict is SPINE
