"""What `test_tuning.py` shares with other tests."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager

CPUS = sorted(os.sched_getaffinity(0))


@contextmanager
def allocation(cpus: Collection[int]) -> Iterator[None]:
    """Commands inherit these CPUs, as under Slurm's task/affinity."""
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, CPUS)
