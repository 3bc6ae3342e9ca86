"""When a running job is checked, how a check gives way, and how its findings travel."""

from __future__ import annotations

import fcntl
import json
import os
import threading
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.checks.watcher import next_wait
from cw_snapshot.coordinator.node.jobs.watcher_start import FIRST_CHECK_VARIABLE, first_check_seconds
from cw_snapshot.coordinator.records import directory as state
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.liveness import lock_is_held
from cw_snapshot.snapshot.findings import refusal
from tests.support.engine import eventually

PRELOADED = {"LD_PRELOAD": "/opt/libcwnccl.so"}


def checks_within(seconds: float, first: float, *, soon: bool = False) -> int:
    age, count = first, 0
    while age <= seconds:
        age += next_wait(first, age, soon=soon)
        count += 1
    return count


def test_checks_are_frequent_at_first_and_then_seldom() -> None:
    assert checks_within(300, 30) == 7
    assert checks_within(2 * 86400, 30) - checks_within(86400, 30) == 144
    assert next_wait(30, 86400, soon=True) == 30
    assert checks_within(3600, 0.1, soon=True) < 500, "whatever a user asks for"


@pytest.mark.parametrize(
    ("value", "cpu", "gpu"),
    [
        ("5", 5, 5),
        ("0", 0, 0),
        ("-1", 0, 0),
        ("1e-9", 0.1, 0.1),
        ("inf", 86400, 86400),
        ("nan", 0, 30),
        ("", 0, 30),
    ],
)
def test_the_variable(value: str, cpu: float, gpu: float) -> None:
    asked = {FIRST_CHECK_VARIABLE: value}
    assert (first_check_seconds(asked), first_check_seconds(asked | PRELOADED)) == (cpu, gpu)
    assert first_check_seconds(asked, gpu=True) == gpu


def test_an_operation_waits_until_a_check_has_given_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = tmp_path / "lock"
    check = os.open(state.check_lock_path(lock), os.O_RDWR | os.O_CREAT)
    fcntl.flock(check, fcntl.LOCK_EX)
    monkeypatch.setattr(state, "_LOCK_TRIES", 3)
    with state.job_lock(lock, "job"):  # the check hangs
        pass

    def give_way() -> None:
        eventually("an operation begins", lambda: lock_is_held(lock))
        os.close(check)

    monkeypatch.setattr(state, "_LOCK_TRIES", 10**4)
    threading.Thread(target=give_way).start()
    with state.job_lock(lock, "job"):
        assert lock_is_held(state.check_lock_path(lock)) is False


def test_the_findings_of_many_nodes_are_merged() -> None:
    nodes = [f"n{n}" for n in range(2048)]
    answer = json.dumps([refusal("nccl-feature", "a graph", "pid 7", "turn it off").to_json()])
    answers = dict.fromkeys(range(4, 2048), answer) | {0: "", 1: "{", 2: "[3]", 3: '[{"code": "x"}]'}
    (found,) = running_findings.of_nodes(nodes, answers)
    assert found.evidence == "n4: pid 7; n5: pid 7; n6: pid 7; and 2,041 more"


def test_the_metric_has_the_refusals_of_the_start_and_of_checks() -> None:
    at_start = [{"code": "criu", "severity": "refusal"}, {"code": "gpu", "severity": "warning"}, {}, 3]
    assert running_findings.refusal_codes([refusal("nccl", "", "", "")], at_start) == ("criu", "nccl")
