"""Only a flow that was stopped refuses a migration. tests/containers/test_migrate.py sends real ones."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace

from cw_snapshot.coordinator.operations.migration.flow_check import FlowEnd, check_container_flows
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.errors import InternalError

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


def test_an_agent_that_fails_leaves_it_unchecked():
    def fails(*_):
        raise InternalError(what="no descriptor is left")

    found, [note] = check(fails)
    assert not found and note.startswith("not checked") and "no descriptor is left" in note


def test_a_reset_from_a_receiver_that_has_given_up_proves_nothing(monkeypatch):
    monkeypatch.setattr(deadlines, "FLOW_HELD", timedelta(0))
    found, [note] = check(resets)
    assert not found and "too slow" in note
