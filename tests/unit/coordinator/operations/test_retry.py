"""Which failures are repeated, and how often."""

from __future__ import annotations

from datetime import timedelta

import pytest

from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.node.phases.take_errors import JobEndedError, TakeAbortedError
from cw_snapshot.coordinator.operations import retry
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import TAKE, Barrier
from cw_snapshot.coordinator.protocol.wire.remote_errors import from_text, to_text
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.process.guard import GuardTookOverError, JobHarmedError
from cw_snapshot.snapshot.take.errors import TreeChangedError

RACE = from_text(to_text(TreeChangedError()), "n1")


def aborted(cause=None):
    error = TakeAbortedError(cause="", fix="")
    error.__cause__ = cause
    return error


def attempts(monkeypatch, failures, error, **result):
    """How many are made of an operation that fails so often, and what the last was told."""
    monkeypatch.setattr(deadlines, "RETRY", timedelta())
    made = []

    def run(attempt):
        made.append(attempt)
        barrier = Barrier(1, ["n1", "n2"], TAKE)
        barrier.begin()
        barrier.fail("it failed")
        attempt.conducted = OperationResult(barrier, **result)
        if len(made) <= failures:
            raise error

    try:
        retry.with_retries(run)
    except CwError as raised:
        assert raised is error
    return len(made), [one["code"] for one in made[-1].earlier]


def test_a_race_is_repeated_and_reported(monkeypatch):
    assert attempts(monkeypatch, 2, aborted(), errors={"n1": RACE}) == (3, ["tree-changed"] * 2)
    assert attempts(monkeypatch, 1, aborted(TreeChangedError())) == (2, ["tree-changed"])


def test_an_error_that_is_its_own_cause_is_not_repeated(monkeypatch):
    error = GuardTookOverError()
    error.__cause__ = error
    assert attempts(monkeypatch, 1, error) == (1, [])


def test_attempts_are_bounded(monkeypatch):
    error = TreeChangedError()
    assert attempts(monkeypatch, 99, error)[0] == retry.ATTEMPTS
    assert error.evidence == ["this was attempt 4, after tree-changed, tree-changed, tree-changed"]


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (GuardTookOverError(), {}),
        (JobHarmedError(), {"errors": {"n1": RACE}}),
        (JobEndedError(cause=""), {"errors": {"n1": RACE}}),
        (aborted(), {"errors": {"n1": RACE, "n2": GuardTookOverError()}}),
        (aborted(), {"errors": {"n1": RACE}, "silent": frozenset({"n2"})}),
        (aborted(), {"errors": {"n1": RACE}, "raised": InterruptedBySignalError(name="SIGINT")}),
    ],
)
def test_nothing_else_is_repeated(monkeypatch, error, result):
    assert attempts(monkeypatch, 1, error, **result) == (1, [])
