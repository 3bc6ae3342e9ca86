"""A migration's first recorded outcome holds."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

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
