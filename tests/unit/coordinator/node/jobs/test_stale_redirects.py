"""When the agent looks for tables of old addresses that no job needs."""

from __future__ import annotations

import time
from pathlib import Path
from unittest import mock

import pytest

from cw_snapshot.coordinator.node.jobs import stale_redirects
from cw_snapshot.coordinator.node.jobs.stale_redirects import GRACE_SECONDS, RedirectSweeper


def test_once_after_the_start_and_after_each_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    running, sweep, later = ["job"], mock.Mock(), GRACE_SECONDS + 1
    monkeypatch.setattr(stale_redirects, "running_jobs", lambda _: running)
    sweeper, now = RedirectSweeper(tmp_path, sweep), time.monotonic()

    def sweeps(after: float) -> bool:
        nonlocal now
        sweep.reset_mock()
        sweeper.check(now := now + after)
        return bool(sweep.called)

    assert [sweeps(later), sweeps(later)] == [True, False]
    running.clear()
    assert [sweeps(1), sweeps(later), sweeps(later)] == [False, True, False]
    sweeper.note("short")
    sweep.side_effect = [OSError(), None]
    with pytest.raises(OSError):
        sweeps(1000)
    assert [sweeps(1), sweeps(later)] == [True, False]
