"""Choosing pids that no restored task needs, and system calls that are entered anew."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.snapshot.images.edits.skeleton import (
    _PID_ROOM,
    StrayTasksError,
    check_no_stray_tasks,
    distant_pid,
    pid_floor,
)


def test_above_the_highest() -> None:
    assert pid_floor({2, 7, 30}, 32768) == 30


def test_in_the_widest_gap_near_the_limit() -> None:
    assert pid_floor({2, 100, 32700}, 32768) == 100


@given(st.sets(st.integers(2, 4194303), min_size=1, max_size=200))
def test_what_follows_is_free(used: set[int]) -> None:
    limit = 4194304
    floor = pid_floor(used, limit)
    room = range(floor + 1, min(floor + 1 + _PID_ROOM, limit))
    widest = max(b - a for a, b in zip([1, *sorted(used)], [*sorted(used), limit], strict=True))
    if widest > _PID_ROOM:
        assert not used & set(room)


def test_a_running_job_has_room_for_more_pids() -> None:
    assert distant_pid({2, 7, 30}, 32768) == 16399
    assert distant_pid({2, 100, 32700}, 32768) == 16400
    assert distant_pid({2, 7, 30, 4_000_000}, 32768) == 16399, "a pid that this node can't give"


def test_processes_outside_the_restored_tree_are_named() -> None:
    check_no_stray_tasks({2}, {2, 3})
    with pytest.raises(StrayTasksError) as caught:
        check_no_stray_tasks({2, 5}, {2, 3})
    assert list(caught.value.evidence) == ["pid 5"]
