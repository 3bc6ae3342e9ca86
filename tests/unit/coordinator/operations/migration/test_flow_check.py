"""Only a flow that was stopped refuses a migration. tests/containers/test_migrate.py sends real ones."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace

from cw_snapshot.coordinator.node.topics import UnknownTopicError
from cw_snapshot.coordinator.operations.migration.flow_check import FlowEnd, check_container_flows
from cw_snapshot.coordinator.protocol import deadlines

PAIR = (FlowEnd("n3", 1, "7-7", "10.0.0.3"), FlowEnd("n1", 0, "", "10.0.0.1"))


def resets(_topic, question, _limit):
    return {"problem": "", "stopped": "reset" if question["sends"] else ""}


def check(n1):
    clients = {"n1": SimpleNamespace(ask=n1), "n3": SimpleNamespace(ask=resets)}
    cluster = SimpleNamespace(connect=lambda _: nullcontext(clients))
    found, notes = check_container_flows("job", cluster, [PAIR], ())
    return [one.evidence for one in found], notes


def test_each_direction_is_tried():
    ways = ["from 10.0.0.3 on n3 to 10.0.0.1 on n1: reset", "from 10.0.0.1 on n1 to 10.0.0.3 on n3: reset"]
    assert check(resets) == (ways, [])


def test_an_older_agent_leaves_it_unchecked():
    def older(topic, *_):
        raise UnknownTopicError(topic=topic)

    found, [note] = check(older)
    assert not found and note.startswith("not checked") and "too old" in note


def test_a_reset_from_a_receiver_that_has_given_up_proves_nothing(monkeypatch):
    monkeypatch.setattr(deadlines, "FLOW_HELD", timedelta(0))
    found, [note] = check(resets)
    assert not found and "too slow" in note
