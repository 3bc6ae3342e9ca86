"""The simulation's trees, criu and guards behave as the real ones do.

Each script runs in the simulation and on lab nodes. After each step, both must agree on the command's status,
error and phases, on the trees that run, on the number of snapshots, and on what the agents report.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.lab.faulty import Faulty
from tests.support.simulation.comparison.real_nodes import RealNodes
from tests.support.simulation.comparison.scripts import NODES, SCRIPTS, Command, Step

pytestmark = [pytest.mark.lab, pytest.mark.root]

_SETTLES_WITHIN = 40
_SLOW = [pytest.param(name, marks=pytest.mark.slow) for name in SCRIPTS if name != "short"]


def simulate(script: str) -> list[dict[str, Any]]:
    command = [sys.executable, "-m", "tests.support.simulation.comparison", script]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def comparable(state: dict[str, Any], step: Step) -> dict[str, Any]:
    """A failed restore's command races with the guards to kill the trees. Only its kill leaves a status."""
    if not (isinstance(step, Command) and step.words[0] == "restore" and step.fault):
        return state
    return json.loads(
        json.dumps(state).replace("ENDED, exit code 137, signal 9", "LOST, exit code 0, signal 0")
    )


@pytest.mark.parametrize("script", ["short", *_SLOW])
def test_real_nodes_do_what_simulated_ones_do(
    engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    results = simulate(script)
    real = RealNodes(Faulty(engine, make_lab, monkeypatch, nodes=len(NODES)))
    for step, simulated in zip(SCRIPTS[script], results, strict=True):
        assert real.do(step) == simulated["outcome"], step
        expected = comparable(simulated["state"], step)
        # Some effects come later, such as the end of a lease.
        deadline = time.monotonic() + _SETTLES_WITHIN
        while comparable(real.state(), step) != expected and time.monotonic() < deadline:
            time.sleep(0.2)
        assert comparable(real.state(), step) == expected, step
