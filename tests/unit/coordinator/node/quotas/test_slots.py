"""Counting what owners hold, and how often they ask."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.node.quotas.slots import RateLimiter, SlotCounter, SlotLimit
from cw_snapshot.errors import LimitError


def test_no_number_of_others_keeps_out_an_owner_who_has_none() -> None:
    slots, limit = SlotCounter(), SlotLimit("things", 2, 3)
    slots.acquire(limit, "a")
    slots.acquire(limit, "a")
    with pytest.raises(LimitError, match="things: 3, where 2 "):
        slots.acquire(limit, "a")
    for owner in map(str, range(100)):
        slots.acquire(limit, owner)
    with pytest.raises(LimitError, match="103 of all owners together, 2 of them yours, where 3 "):
        slots.acquire(limit, "7")
    for owner in map(str, range(100)):
        slots.release(limit, owner)
    slots.release(limit, "a")
    slots.acquire(limit, "a")


def test_a_rate_allows_a_minutes_requests_at_once_and_then_its_pace() -> None:
    rate = RateLimiter("requests", 6)

    def passes(owner: str, now: float) -> int:
        for count in range(99):
            try:
                rate.count(owner, now)
            except LimitError:
                return count
        return 99

    assert [passes("a", 0), passes("b", 0), passes("a", 9), passes("a", 21), passes("a", 999)] == [
        6,
        6,
        0,
        2,
        6,
    ]
