"""A restore makes sure that its job runs nowhere else before it changes a file."""

from __future__ import annotations

from unittest.mock import Mock

from cw_snapshot.coordinator.operations.executor import RestorePlacement
from cw_snapshot.coordinator.operations.local_executor import LocalTransport
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.operations.restore import OriginalRunsError, _run_phases
from cw_snapshot.coordinator.protocol.barrier import RESTORE, Phase
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError


def run_phases(tree: Mock) -> OperationResult:
    """`tree` also gets the confirmation, so that its calls show the order of both."""
    executor = Mock()
    executor.open_transport.return_value = LocalTransport("n1", tree)
    placed = RestorePlacement(["n1"], 1, confirm=tree.confirm)
    return _run_phases(executor, placed, [Mock(phases=RESTORE)], Mock(), Mock(entries=[]), tree.check_files)


def steps_of(tree: Mock) -> list[str]:
    return [arguments[0] if name == "run_phase" else name for name, arguments, _ in tree.method_calls]


def test_the_last_check_comes_between_the_plan_and_the_first_change() -> None:
    tree = Mock()
    assert run_phases(tree).raised is None
    assert steps_of(tree) == [Phase.PLAN, "confirm", "check_files", *RESTORE[1:], "finish"]


def test_a_job_that_turns_out_to_run_keeps_its_files() -> None:
    tree = Mock()
    tree.confirm.side_effect = OriginalRunsError(snapshot="s", pid=7)
    assert run_phases(tree).raised is tree.confirm.side_effect
    assert steps_of(tree) == [Phase.PLAN, "confirm", "undo"]


def test_changed_files_refuse_the_restore_before_the_first_change() -> None:
    tree = Mock()
    tree.check_files.side_effect = FilesChangedError(evidence=["/rows.csv: the file was changed"])
    assert run_phases(tree).raised is tree.check_files.side_effect
    assert steps_of(tree) == [Phase.PLAN, "confirm", "check_files", "undo"]
