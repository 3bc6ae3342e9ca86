"""Scheduled prunes of one repository take turns, and agree on the longest grace."""

from __future__ import annotations

from datetime import timedelta

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.errors import StoreFullError
from cw_snapshot.storage.maintenance.prune_turns import prune_turn
from tests.support.storage.doubles import HOUR, Clock, FaultyBackend, MemoryBackend


def ask(backend: Backend, hours: int) -> float | None:
    with prune_turn(backend, timedelta(hours=hours)) as agreed:
        return None if agreed is None else agreed / timedelta(hours=1)


def test_one_prune_an_hour_with_the_longest_grace(backend: MemoryBackend, clock: Clock) -> None:
    told = []
    for hours in [2, 6] * 4 + [2] * 40:  # then the runner that needs 6 h is gone
        told.append(ask(backend, hours))
        clock.sleep(HOUR / 2)
    assert told[:8] == [2, None, 6, None, 6, None, 6, None]
    assert (told[20], told[-2]) == (6, 2), "its last take may outlive it"
    assert len(backend.names("prunes/")) < 10


def test_of_two_that_ask_at_once_the_first_prunes(backend: MemoryBackend, clock: Clock) -> None:
    told = []

    def overtake(verb: str, name: str) -> None:
        if verb == "put" and name.startswith("prunes/turn"):
            told.append(ask(backend, 2))
            clock.sleep(1)

    told.append(ask(FaultyBackend(backend, before=overtake), 2))
    assert told == [2, None]


def test_a_full_store_is_pruned(backend: MemoryBackend, clock: Clock) -> None:
    def refuse(verb: str, name: str) -> None:
        if verb == "put":
            raise StoreFullError(store="memory", what="quota exceeded")

    ask(backend, 6)
    assert ask(FaultyBackend(backend, before=refuse), 2) == 6
