"""Draws programs for tests/support/jobs/drawn.c, and reads what they have printed."""

from __future__ import annotations

import random
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

PROGRAMS_IN_A_JOB = 20


def draw_programs(job: Path, chance: random.Random) -> list[str]:
    names = subprocess.run([job, "list"], capture_output=True, text=True, check=True).stdout.split()
    programs = []
    for _ in range(PROGRAMS_IN_A_JOB):
        traits = "".join(trait for trait in "thbr" if chance.random() < 0.4)
        # A longer timeout of `epoll_wait` or `sigtimedwait` would end with EINTR, as the reference says.
        operations = [
            f"{name}={chance.randint(40, 600)}" for name in chance.sample(names, chance.randint(1, 3))
        ]
        programs.append(f"{traits}:{','.join(operations)}")
    return programs


def outcomes(lines: Iterable[str]) -> dict[str, list[str]]:
    """Return the outcomes of each program's operations, and the job's last word."""
    by_operation = defaultdict(list)
    for line in lines:
        operation, _, outcome = line.rpartition(" ")
        by_operation[operation].append(outcome)
    return dict(by_operation)
