"""Unmodified torch replays a captured all-reduce while it is taken, killed and restored elsewhere."""

from __future__ import annotations

import pytest

from tests.support.lab.nccl_torch import TWO_NODES, Training, job

__all__ = ["job"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]


@pytest.mark.parametrize(("takes", "restore_every"), [(3, 2), (50, 10)])
def test_takes_at_random_moments(job: Training, takes: int, restore_every: int) -> None:
    job.use_graph()
    job.run_options += ("--keep-communicators",)
    job.disturb(TWO_NODES, world=2, takes=takes, restore_every=restore_every)
    job.assert_undisturbed()
