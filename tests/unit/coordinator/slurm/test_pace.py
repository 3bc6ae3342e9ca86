"""The leader rests in proportion to what its listings of the queue cost (P12)."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_queue
from cw_snapshot.coordinator.slurm.runner.watcher import SlurmWatcher


@pytest.mark.parametrize(
    ("seconds", "requests", "fails", "period"),
    [
        (0.25, [slurm_queue.active_jobs], False, 5.25),
        (2, [slurm_queue.active_jobs], False, 22),
        (1, [slurm_queue.active_jobs, slurm_queue.excluded_nodes], False, 22),
        (2, [lambda: slurm_queue.single_job(7), lambda: slurm_queue.places_of(0)], False, 9),
        (15, [slurm_queue.active_jobs], True, 45),
    ],
    ids=["short-queue", "long-queue", "two-listings", "small-requests", "no-answer"],
)
def test_the_period_of_the_looks(tmp_path, monkeypatch, seconds, requests, fails, period):
    clock = SimpleNamespace(now=0)
    looks = []

    def run(what, *_):
        clock.now += seconds
        if fails:
            raise slurm_client.refusal(what)
        return SimpleNamespace(stdout="")

    def follow_queue(_fleet):
        looks.append(clock.now)
        for request in requests:
            request()
        return []

    monkeypatch.setattr(runtime, "monotonic", lambda: clock.now)
    monkeypatch.setattr(slurm_client, "run", run)
    watcher = SlurmWatcher(Settings(tmp_path), Mock(documents=None), print)
    watcher._fleet = Mock()
    monkeypatch.setattr(watcher, "_follow_queue", follow_queue)
    for _ in range(10):
        with suppress(slurm_client.SlurmRefusedError):
            asyncio.run(watcher._look(print))
        clock.now += 5
    assert looks[:2] == [0, period]
