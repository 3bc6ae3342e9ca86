"""A rank of a real DDP training is killed. The replay is bit-identical, or is refused with its reason."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

REFUSED = 86


def trial(folder, *words):
    command = [sys.executable, Path(__file__).with_name("trial.py"), folder, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


@pytest.mark.parametrize(
    ("case", "first", "last"),
    [("forward", 5, 15), ("optimizer scaler accumulate", 5, 16), ("forward save", 11, 15)],
)
def test_losses_metrics_and_weights_equal_an_undisturbed_run(tmp_path, case, first, last):
    outcome, errors = trial(tmp_path, *case.split())
    assert outcome.get("statuses") == [0, 0], (outcome, errors)
    assert outcome["losses"] == outcome["undisturbed"]
    assert all("final" in lines for lines in outcome["losses"])
    assert outcome["skipped"] == [list(range(first, last + 1))] * 2


@pytest.mark.parametrize(
    ("habit", "reason"), [("list", "forward changes __main__.seen"), ("average", "a large running value")]
)
def test_the_plan_names_what_cannot_be_skipped(tmp_path, habit, reason):
    why = trial(tmp_path, "forward", habit)[0]["rollback"]
    assert reason in why
    assert "training.py:" in why


@pytest.mark.parametrize(
    ("habit", "reason"), [("pid", "forward has other inputs"), ("flipped-bit", "damaged")]
)
def test_a_replay_that_would_be_wrong_is_refused(tmp_path, habit, reason):
    outcome, errors = trial(tmp_path, "forward", habit)
    assert REFUSED in outcome["statuses"]
    assert reason in errors
