"""Unmodified torch over NCCL, fed by a default DataLoader (see test_nccl_torch.py)."""

from __future__ import annotations

import pytest

from tests.support import fake_gpu
from tests.support.lab.nccl_torch import ONE_NODE, TWO_NODES, Training, job  # noqa: F401

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]


@pytest.mark.parametrize("places", [ONE_NODE, TWO_NODES], ids=["one", "two"])
def test_workers_come_and_go_during_takes(job: Training, places: tuple[str, ...]) -> None:  # noqa: F811
    """They are forked after CUDA and NCCL have started, and read a pinned tensor."""
    with fake_gpu.mapped() as mapped:
        job.variables |= mapped
        job.program += ("--workers", "2")
        job.disturb(places, world=2, takes=3, restore_every=2)
        job.assert_undisturbed()
