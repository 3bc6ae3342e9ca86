"""Runs seeds of the simulation for a test, in a process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.mutation import executed_lines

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
    results = [json.loads(line) for line in ended.stdout.splitlines()]
    for result in results:
        executed_lines.add(result["lines"])
    return results


def require_success(*words: object) -> list[dict[str, Any]]:
    """As :func:`simulate`, but fail with the timeline of the first seed that breaks a promise."""
    results = simulate("--fail-fast", *words)
    _fail_if_violated(results[-1])
    return results


def _fail_if_violated(result: dict[str, Any]) -> None:
    if result["failure"]:
        seed = result["seed"].rstrip(":")
        summary = f"seed {seed}: {result['failure']}\nreplay: python -m {_MODULE} {seed}"
        pytest.fail(f"{result['timeline']}\n\n{summary}", pytrace=False)


@contextmanager
def simulator() -> Iterator[Callable[[object], dict[str, Any]]]:
    """Yield a function that is :func:`require_success` for one seed. The product is imported only once."""
    command = [sys.executable, "-m", _MODULE, "-"]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=_PROJECT, env=environment, text=True, **pipes) as server:

        def run(seed: object) -> dict[str, Any]:
            print(seed, file=server.stdin, flush=True)
            result = json.loads(server.stdout.readline())
            executed_lines.add(result["lines"])
            _fail_if_violated(result)
            return result

        yield run
