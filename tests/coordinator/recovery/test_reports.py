from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from cw_snapshot.coordinator.recovery.reports import RecoverReport, RecoveryTimer
from cw_snapshot.coordinator.recovery.step_numbers import DEFAULT_STEP_PATTERN
from tests.coordinator.recovery.test_lost_trees import JOB, commit


@pytest.mark.parametrize(
    ("summary", "redone"),
    [
        pytest.param({"take": {"paused_at": 900.0}}, 100, id="from the pause"),
        pytest.param({"take": {}}, 40, id="an older release has noted no pause"),
    ],
)
def test_work_done_again(monkeypatch, summary, redone):
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    watch = RecoveryTimer(RecoverReport("job"), None, DEFAULT_STEP_PATTERN)
    watch.time_redone(JOB, replace(commit(1, JOB), created=datetime.fromtimestamp(960, UTC), summary=summary))
    assert watch.report.redone_seconds == redone
