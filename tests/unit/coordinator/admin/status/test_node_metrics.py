"""The metrics of nodes and spares."""

import time

from cw_snapshot.coordinator.admin.status.node_metrics import NodeMetrics
from cw_snapshot.coordinator.admin.status.outages import NodeCondition, NodeOverview

NODES = [
    NodeOverview("busy", jobs=["train"], spare=True),
    NodeOverview("dead", NodeCondition.SILENT, spare=True),
    NodeOverview("drained", spare=True, drained="fan"),
    NodeOverview("free", spare=True),
]


def values(metrics):
    metrics.renew()
    samples = [sample for family in metrics.families() for sample in family.samples]
    return {(s.name.removeprefix("cw_snapshot_"), *s.labels.values()): s.value for s in samples}


def test_a_dead_busy_or_drained_spare_is_not_free():
    found = values(NodeMetrics(lambda: NODES, lambda: True, print))
    assert found.pop(("node_up", "dead")) == 0
    assert found[("free_spares",)] == 1
    assert len(found) == 5 and all(found.values())


def test_nodes_that_could_not_be_asked_are_not_called_up():
    rounds, log = [NODES], []
    metrics = NodeMetrics(rounds.pop, lambda: True, log.append)
    assert ("node_up", "free") in values(metrics)
    assert values(metrics) == values(metrics) == {("nodes_checked",): 0}
    assert len(log) == 1


def test_only_the_leader_exports_them():
    assert values(NodeMetrics(lambda: NODES, lambda: False, print)) == {}


def test_answers_are_not_exported_for_long_while_a_round_hangs(monkeypatch):
    metrics = NodeMetrics(lambda: NODES, lambda: True, print)
    metrics.renew()
    later = time.monotonic() + 600
    monkeypatch.setattr(time, "monotonic", lambda: later)
    (checked,) = metrics.families()
    assert (checked.name, checked.samples[0].value) == ("cw_snapshot_nodes_checked", 0)
