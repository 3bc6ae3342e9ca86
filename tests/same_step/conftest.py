"""Trials, in one process for each file of tests, so that torch is imported once."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.fixture(scope="module")
def trials():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        [sys.executable, Path(__file__).with_name("trial.py")], text=True, **pipes
    ) as server:
        yield server


@pytest.fixture
def trial(trials, tmp_path_factory):
    """Run a trial. Whatever its outcome, the job must end with the results of one without the hook."""

    def run(case):
        print(
            json.dumps([str(tmp_path_factory.mktemp("trial")), *case.split()]), file=trials.stdin, flush=True
        )
        outcome = json.loads(trials.stdout.readline())
        assert "error" not in outcome, outcome["error"]
        assert all(len(lines.splitlines()) > 8 for lines in outcome["undisturbed"])
        assert outcome["losses"] == outcome["undisturbed"], case
        return outcome

    return run
