"""Which new pods have their node's agent prefetch, and for how long."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.driver.prefetching import PodPrefetches
from cw_snapshot.coordinator.standby.unchanged.arrivals import PodArrival, PodArrivals
from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures

VOLUME = Path("/volume")


@pytest.fixture
def prefetches(run, tmp_path, monkeypatch):
    monkeypatch.setattr(runtime, "start_thread", lambda work, *arguments, **_: work(*arguments))
    return PodPrefetches(run.control, tmp_path)


@pytest.fixture
def announced(tmp_path):
    """Returns what the agent has been told since the last call."""
    pipe = PodArrivals(tmp_path).open_pipe()
    os.set_blocking(pipe, False)

    def read():
        with suppress(BlockingIOError):
            return [PodArrival(*json.loads(line)) for line in os.read(pipe, 9999).splitlines()]
        return []

    yield read
    os.close(pipe)


def test_a_pod_of_a_saved_run_is_announced_until_its_volume_goes(run, prefetches, announced, tmp_path):
    run.begin(has_snapshot=True)
    run.replace_b()
    run.pods["c"]["spec"]["containers"][0]["resources"] = {"limits": {"memory": "2Gi"}}
    prefetches.begin(VOLUME, "team", "c")
    assert announced() == [PodArrival("team", "c", run.record.job, 1, 2 << 30)]
    mark = PodArrivals(tmp_path).mark("team", "c")
    assert mark.exists()
    prefetches.end_for_volume(VOLUME)
    assert not mark.exists()


@pytest.mark.parametrize(
    "generation", [{"has_snapshot": False}, {"state": "ended"}, {"restoring_at": 1e9}], ids=str
)
def test_no_other_pod_is(run, prefetches, announced, generation):
    run.begin(has_snapshot=True)
    run.agent_notes(**generation)
    run.replace_b()
    prefetches.begin(VOLUME, "team", "c")
    assert announced() == []


def test_a_pod_that_comes_during_the_save_is_announced_after_it(run, prefetches, announced, monkeypatch):
    run.begin(has_snapshot=True)
    assert run.holds("b")
    run.create("c", 1)
    seen_during_save = []

    def end_save(_seconds):
        seen_during_save.append(announced())
        run.agent_notes(save=run.record.generation.save.durable(is_stopped=True))

    monkeypatch.setattr(runtime, "sleep", end_save)
    prefetches.begin(VOLUME, "team", "c")
    assert seen_during_save == [[]]
    assert [arrival.pod for arrival in announced()] == ["c"]


def test_no_pod_waits_for_an_agent_that_has_died(run, prefetches, tmp_path):
    os.close(PodArrivals(tmp_path).open_pipe())
    run.begin(has_snapshot=True)
    run.replace_b()
    prefetches.begin(VOLUME, "team", "c")
    assert not PodArrivals(tmp_path).mark("team", "c").exists()
