"""Letting the policy runners that share a repository take turns at pruning it.

Concurrent prunes are safe, but repeat each other's work. Runners may also differ in their *grace period*, the
wait between marking data and deleting it, which must exceed their longest take. The shortest period would
abort the others' long takes. So scheduled prunes leave *notes*, empty objects that count by name and age:

    prunes/turn-<random>              a prune has begun, or still runs
    prunes/grace-<seconds>-<random>   a runner needs this grace period

Neither is a lock: if they are lost or ignored, no snapshot is harmed.

A turn lasts 50 minutes, and a running prune renews its turn every 40 minutes. Of two prunes that begin
together, the earlier object wins. The winner uses the longest grace period of the `grace-` objects, each of
which counts for its period and 150 minutes more.
"""

from __future__ import annotations

import re
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.errors import StoreError, StoreFullError, StoreNotPermittedError

TURN = timedelta(minutes=50)
"""For how long a scheduled prune makes others skip theirs. It is less than the runners' interval."""
_RENEWAL = TURN * 0.8
_TURN_PREFIX = f"{layout.PRUNES}turn-"
_GRACE_NAME = re.compile(rf"{layout.PRUNES}grace-(\d{{1,10}})-[0-9a-f]+", re.ASCII)


@contextmanager
def prune_turn(backend: Backend, grace: timedelta) -> Iterator[timedelta | None]:
    """Ask for the turn to prune. Yield None if another scheduled prune has it, or else the grace period to
    use: the longest that a runner has lately asked for.
    """
    try:
        agreed_grace = _ask(backend, grace)
    except StoreFullError:  # then a prune is most needed
        agreed_grace = max([grace, *(_grace_of(note.name) for note in backend.list(layout.PRUNES))])
    turn_ended = threading.Event()

    def renew() -> None:
        while not turn_ended.wait(_RENEWAL.total_seconds()):
            with suppress(StoreError):
                _note(backend, _TURN_PREFIX)

    if agreed_grace is not None:
        threading.Thread(target=renew, name="cw-turn", daemon=True).start()
    try:
        yield agreed_grace
    finally:
        turn_ended.set()


def _ask(backend: Backend, grace: timedelta) -> timedelta | None:
    """Try to get the turn. Return the grace period to use, or None if another prune has the turn."""
    now = trash.store_clock(backend)
    ages = {note.name: timedelta(seconds=abs(now - note.modified)) for note in backend.list(layout.PRUNES)}

    # Whoever prunes must learn which period we need, unless a recent note already asks for as much.
    if not any(_grace_of(name) >= grace and age < TURN for name, age in ages.items()):
        _note(backend, f"{layout.PRUNES}grace-{int(grace.total_seconds())}-")
    if any(name.startswith(_TURN_PREFIX) and age < TURN for name, age in ages.items()):
        return None

    # Other prunes may have begun since our listing. The earliest of the new turns wins.
    our_turn = _note(backend, _TURN_PREFIX)
    new_notes = [note for note in backend.list(layout.PRUNES) if note.name not in ages]
    new_turns = [(note.modified, note.name) for note in new_notes if note.name.startswith(_TURN_PREFIX)]
    _, earliest_turn = min(new_turns, default=(now, our_turn))
    if earliest_turn != our_turn:
        return None

    for name, age in ages.items():
        # A runner renews its note within three turns, and its last take may then still need the whole period.
        if age < _grace_of(name) + 3 * TURN:
            grace = max(grace, _grace_of(name))
        else:
            with suppress(StoreNotPermittedError):
                backend.delete(name)
    return max([grace, *(_grace_of(note.name) for note in new_notes)])


def _note(backend: Backend, prefix: str) -> str:
    """Store an empty object with this prefix and a random ending, and return its name."""
    name = prefix + secrets.token_hex(8)
    backend.put(name, b"")
    return name


def _grace_of(name: str) -> timedelta:
    match = _GRACE_NAME.fullmatch(name)
    return timedelta(seconds=int(match[1]) if match else 0)
