"""A migration's first recorded outcome holds, and each node applies it in a fixed order."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock, call

import pytest

from cw_snapshot.coordinator.node.phases.migration import commit
from cw_snapshot.coordinator.node.phases.migration.commit import (
    MigrationCancelledError,
    PreparedRecord,
    PreparedState,
)
from cw_snapshot.coordinator.protocol.migration_outcome import MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole
from cw_snapshot.coordinator.records.jobs.decision_log import DecisionLog
from cw_snapshot.snapshot.migration.paused_tree import PausedTree


@pytest.fixture
def deciding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PreparedState:
    """The destination that records the outcome, with a paused tree that is intact."""
    monkeypatch.setattr(PausedTree, "from_json", lambda _: Mock(PausedTree))
    DecisionLog(tmp_path).open("op", "key")
    record = PreparedRecord("op", "job", 0, MigrationRole.DESTINATION, {}, {}, {}, {}, 0.0)
    return PreparedState(record, tmp_path, routes=Mock())


def test_no_commit_follows_an_abort(deciding: PreparedState) -> None:
    """The sources have resumed by then, so the job would run twice."""
    assert deciding.learn_outcome() is MigrationOutcome.ENDED
    with pytest.raises(MigrationCancelledError, match="aborted the migration"):
        deciding.commit()
    assert deciding.learn_outcome() is MigrationOutcome.ENDED


def test_no_abort_follows_a_commit(deciding: PreparedState) -> None:
    deciding.commit()
    assert deciding.learn_outcome() is MigrationOutcome.WENT


def test_a_damaged_tree_is_not_committed(deciding: PreparedState) -> None:
    deciding.tree.intact.return_value = False
    with pytest.raises(MigrationCancelledError, match="killed or resumed"):
        deciding.commit()
    assert deciding.learn_outcome() is MigrationOutcome.ENDED


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Records all that is done to a prepared tree."""
    node = Mock()
    monkeypatch.setattr(PausedTree, "from_json", lambda _: node.tree)
    monkeypatch.setattr(commit, "StandbyRegistry", lambda _: node)
    monkeypatch.setattr(commit, "ClusterJobStore", lambda _: node)
    monkeypatch.setattr(commit, "gpu_resume", node)
    for name in ("mark_left", "mark_arrived", "start_watcher"):
        monkeypatch.setattr(commit, name, getattr(node, name))
    view = Mock(**{"record.status": str(tmp_path / "status")})
    store = Mock(folder=lambda _: tmp_path, find=lambda _: view, forget=lambda job: node.forget(job))
    monkeypatch.setattr(commit, "tree_store", lambda *_: store)
    monkeypatch.setattr(commit, "JobStore", lambda *_: store)
    return node


GPU = {"seconds": 1}
CONTAINER = {
    "standby": "key",
    "job": {"id": "job", "incarnation": 0, "nodes": [], "command": [], "started": ""},
}


def prepared(node: Mock, folder: Path, role: str, **more: object) -> PreparedState:
    record = PreparedRecord("op", "job", 0, MigrationRole[role], {}, {}, {}, {}, 0.0, **more)
    state = PreparedState(record, folder, routes=node.routes)
    state.save()
    return state


@pytest.mark.parametrize("plain", [True, False])
@pytest.mark.parametrize(
    ("role", "outcome", "steps"),
    [
        ("SOURCE", "went", "+mark_moved +mark_left tree.discard +follow"),
        ("STAYING", "went", "routes.switch tree.resume +resume_ranks +follow routes.complete"),
        (
            "DESTINATION",
            "went",
            "routes.switch tree.unlock +mark_arrived +resume_gpus tree.resume +resume_ranks "
            "tree.commit_files +follow start_watcher routes.complete",
        ),
        ("SOURCE", "ended", "tree.unlock +resume_gpus tree.resume +resume_ranks"),
        ("STAYING", "ended", "routes.cancel tree.resume +resume_ranks"),
        ("DESTINATION", "ended", "tree.discard routes.cancel forget"),
    ],
)
def test_the_steps_of_an_outcome(node, tmp_path, role, outcome, steps, plain) -> None:
    """Only a tree with GPUs in a container takes the steps with a +."""
    state = prepared(node, tmp_path, role, **({} if plain else {"gpu": GPU, "container": CONTAINER}))
    state.apply(MigrationOutcome(outcome))
    expected = [step.lstrip("+") for step in steps.split() if not (plain and step[0] == "+")]
    assert [name for name, *_ in node.method_calls] == expected
    assert node.resume_ranks.call_args in (None, call(node.tree, GPU if outcome == "went" else None))
    assert state.lost is (node.resume_gpus.return_value if "resume_gpus" in expected else None)
    assert DecisionLog(tmp_path).outcome("op") == outcome
    assert not (tmp_path / commit.PREPARED_FILE).exists()


@pytest.mark.parametrize("runs", [True, False])
def test_without_an_outcome_only_a_stopped_tree_is_given_up(node, tmp_path, monkeypatch, runs) -> None:
    monkeypatch.setattr(PreparedState, "learn_outcome", lambda _: None)
    commit.tree_store().find("job").runs = runs
    assert prepared(node, tmp_path, "STAYING").try_to_resolve() is not runs
    assert node.method_calls == ([] if runs else [call.tree.discard(), call.routes.cancel()])


def test_a_single_container_keeps_its_record_beside_its_tree(node, tmp_path) -> None:
    prepared(node, tmp_path, "DESTINATION", container=CONTAINER | {"alone": True}).complete()
    assert (tmp_path / commit.MIGRATED_RECORD).exists()
    node.follow.assert_not_called()
