"""An agent's restore of a test process, with the real criu."""

from __future__ import annotations

import sys

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.unprotected import CANNOT_RESTORE
from cw_snapshot.coordinator.standby.unchanged import self_check

pytestmark = pytest.mark.root


def test_a_healthy_node_passes_and_keeps_nothing(tmp_path):
    assert self_check.failure_of(CANNOT_RESTORE, Settings(tmp_path)) == ""
    assert not (tmp_path / "self-check").exists()
    assert not (tmp_path / "audit.jsonl").exists()


@pytest.mark.slow
def test_a_node_that_can_take_but_not_restore_fails(tmp_path, monkeypatch):
    # Only a restore needs this capability, to set the job's clocks.
    without_clocks = ["setpriv", "--bounding-set", "-sys_time", sys.executable, "-I", "-m"]
    monkeypatch.setattr(self_check, "python_module", lambda *words: [*without_clocks, *words])
    assert "clock" in self_check.failure_of(CANNOT_RESTORE, Settings(tmp_path))
