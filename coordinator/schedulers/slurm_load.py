"""Paces the listings of Slurm's queue by what they cost (P12).

The controller selects only by one job or one user. squeue applies every other filter itself, so the
controller packs all its jobs under its read lock, also those that wait (src/squeue/squeue.c).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from cw_snapshot.coordinator.host import runtime

_REST_FACTOR = 10
_LONGEST_REST = 30.0
"""Only a look finds the preemption of a script without steps, and that must fit into its grace time."""
_durations: ContextVar[list[float]] = ContextVar("durations")


@contextmanager
def counting(words: Sequence[str]) -> Iterator[None]:
    """Count a command's time for the present `ListingPace.look`, if it lists the whole queue. One that fails
    counts too, since a controller that does not answer in time needs the rest most.
    """
    began = runtime.monotonic()
    try:
        yield
    finally:
        is_selective = any(word.startswith(("--jobs=", "--user=")) for word in words)
        if words[0] == "squeue" and not is_selective:
            _durations.get([]).append(runtime.monotonic() - began)


class ListingPace:
    """Says when a loop may look at the queue again."""

    def __init__(self) -> None:
        self._rests_until = -math.inf

    @property
    def is_resting(self) -> bool:
        return runtime.monotonic() < self._rests_until

    @contextmanager
    def look(self) -> Iterator[None]:
        """Begin a rest after the block, in proportion to the time of its listings."""
        durations: list[float] = []
        token = _durations.set(durations)
        try:
            yield
        finally:
            _durations.reset(token)
            self._rests_until = runtime.monotonic() + min(_REST_FACTOR * sum(durations), _LONGEST_REST)
