"""Whether a container with `--stay` stays after its tree has ended."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.standby import stay


def test_it_asks_again_while_its_own_agent_is_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without that agent's answer, the job seems to have gone on without this container."""
    seen = [TreeRecord("n1", 0, 0, "ended", 1, standby="7-1", trees=2), TreeRecord("n2", 1, 0, "lost")]
    slow = SimpleNamespace(errors={"n1": None}, loss=None, stopped=False)
    whole = SimpleNamespace(errors={}, loss=assess(JobSurvey(JobKind.CONTAINERS, 2, seen)), stopped=False)
    surveys = SimpleNamespace(survey=iter([slow, slow, whole]).__next__)
    monkeypatch.setattr(stay, "_rollback", lambda _: surveys)
    monkeypatch.setattr(deadlines, "RETRY", timedelta())
    caller, record = (
        SimpleNamespace(node="n1", tree=0, key="7-1"),
        SimpleNamespace(status=tmp_path / "status", labels={}),
    )
    assert stay.reason_to_stay(caller, record) == "it has lost rank 1"
