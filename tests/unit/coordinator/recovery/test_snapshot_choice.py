"""A recovery says why it does not use the newest snapshot."""

from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.recovery import snapshot_choice
from cw_snapshot.coordinator.recovery.reports import RecoverReport


@pytest.fixture
def notes_for(monkeypatch):
    """Snapshots are named by letters, of which later ones are newer. Only z is of another run."""
    monkeypatch.setattr(
        snapshot_choice, "lineage", lambda _, commits: [c for c in commits if c.snapshot != "z"]
    )
    monkeypatch.setattr(snapshot_choice, "is_later", lambda snapshot, commit: snapshot > commit.snapshot)

    def choose(offered: str, taken_last: str) -> list[str]:
        monkeypatch.setattr(snapshot_choice, "last_snapshot", lambda *_: taken_last)
        sources = Mock(snapshots=[Mock(commit=Mock(snapshot=name)) for name in offered], unusable=[])
        report = RecoverReport("j", lost_nodes=["n2"])
        snapshot_choice.choose_snapshots(Mock(), sources, Mock(), report)
        return [note.partition(":")[0] for note in report.notes]

    return choose


def test_each_missing_snapshot_gets_one_note(notes_for):
    assert notes_for("ba", "b") == []
    assert notes_for("za", "z") == ["z is passed over"]
    assert notes_for("a", "b") == ["the newest snapshot, b, is out of reach"]


def test_without_a_snapshot_of_this_run(notes_for):
    with pytest.raises(
        snapshot_choice.NothingToRecoverFromError, match=r"(?s)has lost n2.*b, is out of reach"
    ):
        notes_for("z", "b")
