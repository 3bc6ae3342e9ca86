"""Inputs and results of phases are checked against the types that are declared for them."""

import pytest

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import migration, restore, take
from cw_snapshot.coordinator.protocol.messages.checks import BadMessageError, check, type_arguments
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.phase_types import INPUTS, check_input, check_result

KEYS = {
    take: {take.PLAN, *take.RESULTS},
    restore: set(restore.RESULTS),
    migration: {*migration.SOURCE_RESULTS, *migration.RESULTS},
}


def test_no_declared_result_is_left_unchecked():
    for module, checked in KEYS.items():
        assert {key for key in vars(module).values() if isinstance(key, PhaseKey)} == checked


def test_every_type_can_be_checked():
    results = [type_arguments(key)[0] for keys in KEYS.values() for key in keys]
    for declared in (*results, *INPUTS.values(), QuiesceReply, QuiesceReport):
        with pytest.raises(BadMessageError, match="Expected `object`, got `array`"):
            check([], declared, "It")


def test_a_wrong_result_names_its_sender_phase_and_field():
    begin = wire.Begin(restore=wire.BeginRestore())
    check_result(begin, Phase.GO, {"pid": 7, "log_begin": 0}, "n2")
    with pytest.raises(BadMessageError, match=r"phase go from n2.*missing required field `pid`"):
        check_result(begin, Phase.GO, {"log_begin": 0}, "n2")


def test_only_a_source_must_describe_its_tree():
    check_result(wire.Begin(move=wire.BeginMove(role="staying")), Phase.PLAN, {"findings": []}, "n1")
    with pytest.raises(BadMessageError, match="missing required field"):
        check_result(wire.Begin(move=wire.BeginMove(role="source")), Phase.PLAN, {"findings": []}, "n1")


def test_a_right_container_does_not_excuse_wrong_routes():
    check_input(Phase.REBUILD, {"container": {"to": "n3"}})
    with pytest.raises(BadMessageError, match=r"container\.to"):
        check_input(Phase.REBUILD, {"container": {"to": 3}})
    with pytest.raises(BadMessageError, match="routes"):
        check_input(Phase.REBUILD, {"container": {"to": "n3"}, "routes": 3})
