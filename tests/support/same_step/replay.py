"""What `test_replay.py` shares with other tests."""

from __future__ import annotations

import pytest


def skipped(outcome):
    """Return the first and the last skipped step, which all ranks must have skipped with all between."""
    assert "skipped" in outcome, outcome.get("rollback") or outcome["refusals"]
    steps = outcome["skipped"][0]
    assert all(one == list(range(steps[0], steps[-1] + 1)) for one in outcome["skipped"])
    return steps[0], steps[-1]


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)
