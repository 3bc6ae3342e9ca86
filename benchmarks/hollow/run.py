"""Runs a scenario in new network, pid and mount namespaces, so that it reaches nothing and leaves nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from benchmarks.hollow.costs import StepCost
from benchmarks.hollow.scenario import SCENARIO, Scenario
from cw_snapshot.snapshot.native import tool


def run(scenario: Scenario) -> Iterator[StepCost]:
    """Yield the cost of each step as it ends. It needs root.

    :raises CalledProcessError: the benchmark itself has failed, or a step has left no running job.
    """
    for line in isolated(scenario, "benchmarks.hollow.steps"):
        yield StepCost(**json.loads(line))


def isolated(scenario: Scenario, module: str, *arguments: str) -> Iterator[bytes]:
    """Run a module in the namespaces, and yield the lines that it prints."""
    namespaces = (tool("unshare"), "--net", "--pid", "--mount-proc", "--kill-child")
    program = (sys.executable, "-m", module, *arguments)
    # None of the caller's variables: they would become the job's, and may name a real cluster.
    environment = {"PATH": os.environ["PATH"], "OPENBLAS_NUM_THREADS": "1", "GRPC_VERBOSITY": "ERROR"}
    with subprocess.Popen(
        ["setpriv", "--pdeathsig", "KILL", *namespaces, *program],
        stdout=subprocess.PIPE,
        env=environment | {SCENARIO: json.dumps(asdict(scenario))},
        start_new_session=True,  # so that the nodes' low priority counts only within the run (sched(7))
        cwd=Path(__file__).parents[2],
    ) as process:
        try:
            yield from process.stdout
            if process.wait():
                raise subprocess.CalledProcessError(process.returncode, program)
        finally:
            process.kill()
