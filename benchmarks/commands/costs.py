"""What one whole command costs, from its start to its exit."""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

OURS = str(Path(sys.executable).with_name("cw-snapshot"))


class CommandCost(NamedTuple):
    wall: float
    cpu: float
    requests: float


def _cpu_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cost_of(words: Sequence[str], expected: str = "", requests: Callable[[], int] = lambda: 0) -> CommandCost:
    """Run a command, which must succeed and print `expected`.

    :param requests: returns how many requests the command's server has got so far.
    """
    requests_before = requests()
    cpu_before = _cpu_of_children()
    begun = time.perf_counter()
    done = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    wall = time.perf_counter() - begun
    if done.returncode or expected not in done.stdout:
        raise RuntimeError(
            f"{words} lacks {expected!r}, or has failed: {done.stdout[:2000]}{done.stderr[-2000:]}"
        )
    return CommandCost(wall, _cpu_of_children() - cpu_before, requests() - requests_before)
