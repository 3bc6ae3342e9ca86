"""`take --stop` kills a tree only once its snapshot is durable."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases import take
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest


@pytest.mark.parametrize(
    ("stop", "durable", "steps"),
    [
        (True, True, ["mark_saved", "kill_root", "kill", "end"]),
        (True, False, ["abort"]),
        (False, True, ["end"]),
        (False, False, ["end"]),
    ],
)
def test_how_a_take_ends(
    monkeypatch: pytest.MonkeyPatch, stop: bool, durable: bool, steps: list[str]
) -> None:
    tree = Mock()
    monkeypatch.setattr(take, "mark_saved", tree.mark_saved)
    monkeypatch.setattr(take, "kill_root", tree.kill_root)
    participant = take.TakeParticipant(
        NodeTakeRequest("job", stop=stop), Mock(settings=Settings(), begun=0.0)
    )
    participant._tree_operation = tree
    participant.finish(durable=durable)
    assert [name for name, *_ in tree.method_calls] == steps
    assert participant.report.stopped_job == ("kill" in steps)
