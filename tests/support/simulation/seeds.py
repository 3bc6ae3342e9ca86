"""Runs seeds of the simulation for a test, in a process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

_PROJECT = Path(__file__).parents[3]
_MODULE = "tests.support.simulation"


def simulate(*words: object) -> list[dict[str, Any]]:
    """Return the result of each seed. `python -m tests.support.simulation --help` explains the words."""
    command = [sys.executable, "-m", _MODULE, "--json", *map(str, words)]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    ended = subprocess.run(
        command, cwd=_PROJECT, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.stderr.endswith("seeds have failed\n"), ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines()]


def require_success(*words: object) -> list[dict[str, Any]]:
    """As :func:`simulate`, but fail with the timeline of the first seed that breaks a promise."""
    results = simulate("--fail-fast", *words)
    last = results[-1]
    if last["failure"]:
        replay = f"python -m {_MODULE} {last['seed']}"
        pytest.fail(f"{last['timeline']}\n\nseed {last['seed']}: {last['failure']}\nreplay: {replay}", False)
    return results
