"""Time limits follow the sizes, and what the user allows."""

from __future__ import annotations

from datetime import timedelta

import pytest

from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import GPU_TAKE, TAKE
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize("stop", [False, True])
def test_the_dump_may_use_the_whole_pause(stop: bool) -> None:
    pause = deadlines.pause(900 * SECOND, stop=stop)
    assert deadlines.take_limits(DeadlineInputs(1, 0), pause, stop=stop).skeleton == 900 * SECOND


def test_a_job_that_ends_anyway_has_time_to_stop_however_short_its_pause() -> None:
    limits = deadlines.take_limits(DeadlineInputs(1, 0), SECOND / 1000, stop=True)
    assert min(limits.stop, limits.skeleton, limits.shadow) >= SECOND


def test_the_default_pause_has_room_for_the_barrier() -> None:
    """It was measured at 0.85 ms a node."""
    assert deadlines.pause_for_trees(8) == timedelta()
    assert deadlines.pause_for_trees(2048) > 2 * 2048 * 0.00085 * SECOND


def test_a_large_restore_gets_more_time_within_the_others_patience() -> None:
    small = deadlines.restore_limits(DeadlineInputs(100, 0)).skeleton
    large = deadlines.restore_limits(DeadlineInputs(100, 640 * 10**9, 16_000, 16 << 30)).skeleton
    assert small + 120 * SECOND < large < deadlines.HOLD


def test_the_first_phase_of_a_take_has_time_to_ask_for_the_packs_of_a_large_group() -> None:
    asking = 8 * 19_000 * timedelta(milliseconds=20) / 32  # the hints of 8 nodes of 640 GB, 32 at a time
    for phases, gpu in ((TAKE, False), (GPU_TAKE, True)):
        assert deadlines.take_phases(timedelta(seconds=5), gpu=gpu)[phases[0]] > 2 * asking


def test_any_vote_of_the_pause_may_use_up_its_budget() -> None:
    for gpu in (False, True):
        limits = deadlines.take_phases(50 * SECOND, gpu=gpu)
        assert min(limits.values()) > 50 * SECOND


def test_the_wait_for_a_task_that_never_stops_ends_before_the_pause_does() -> None:
    for max_pause, seconds in ((1, 0.5), (5, 3), (600, 598)):
        assert deadlines.stop_limit(max_pause * SECOND) == seconds * SECOND
