"""What `test_slurm.py` shares with other tests."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.engine import eventually
from tests.support.slurm import Slurm

PAGE = Path(__file__).parents[3] / "docs/reference/recipes.md"
JOB = """
import itertools, os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
for n in itertools.count():
    print(n, flush=True)
    time.sleep(0.02)
    if os.path.exists(sys.argv[1]):
        sys.exit(7)
"""
"""Counts, is deaf to SIGTERM, and ends with status 7 as soon as there is a file."""


def numbers(output: str, node: str = "") -> list[str]:
    """What the job has printed, in the output of its batch script."""
    return re.findall(rf"^{node} \| (\d+)$" if node else r"^\d+$", output, re.MULTILINE)


def wait_numbers(slurm: Slurm, job: int, more: int, node: str = "") -> None:
    before = len(numbers(slurm.output(job), node))
    try:
        eventually("more lines", lambda: len(numbers(slurm.output(job), node)) >= before + more)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{slurm.facts(job)}\n{slurm.output(job)}") from error


def start_now(slurm: Slurm, job: int) -> None:
    """Slurm lets a job wait for two minutes when it is queued again. slurmd refuses one that starts in the
    second in which its earlier run was ended (Job credential revoked)."""
    slurm.wait_state(job, "PENDING")
    slurm.run("scontrol", "update", f"JobId={job}", "StartTime=now+2")
