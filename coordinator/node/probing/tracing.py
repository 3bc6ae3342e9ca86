"""Deciding which hop of a flow to ask for next, and remembering the answers. Pure.

Switches answer only so many traces a second, and none beyond a dead link. So a silent hop is asked again at
growing intervals, and meanwhile keeps its last answer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from cw_snapshot.coordinator.protocol.messages.probes import MAX_HOPS

_FIRST_RETRY, _TRIES = 0.1, 8
_COUNTED_LATER = 2.0
"""The seconds for which the receiver may still count late probes of the route before."""
_VARYING = 2
"""A flow whose route changes so often within one pass has no fixed route."""


@dataclass(slots=True)
class _Question:
    answers: int
    """How many more are wanted."""
    tries: int = 0
    due: float = 0.0


@dataclass(slots=True)
class FlowTracer:
    """The route of one flow."""

    hops: dict[int, str] = field(default_factory=dict)
    """The address that has answered, by TTL."""
    settled_at: float = -math.inf
    """From when on the flow's counts belong to these hops."""
    revision: int = 0
    """Rises whenever a hop is new or different."""
    varying: bool = False
    _questions: dict[int, _Question] = field(default_factory=dict)
    _asked: int = 0
    _changes: int = 0

    def begin_pass(self, length: int) -> None:
        """Ask for all hops again. The first pass asks twice, which shows whether the flow has a fixed route.

        :param length: how many routers the opposite flow passes, or -1 if that is not known.
        """
        count = MAX_HOPS if length < 0 else min(length, MAX_HOPS)
        self._ask_for(count, 2 if self.varying or not self.hops else 1)
        self.varying, self._changes = self._changes >= _VARYING, 0

    @property
    def untried(self) -> bool:
        """Whether the pass still has a hop to ask for that has not been silent."""
        return bool(self._asked) or any(not question.tries for question in self._questions.values())

    def next_ttl(self, now: float) -> int:
        """Return the TTL to trace with now, or 0. Call `note` before the next call."""
        due = (ttl for ttl, question in self._questions.items() if question.due <= now)
        self._asked = min(due, key=lambda ttl: (self._questions[ttl].tries, ttl), default=0)
        return self._asked

    def note(self, address: str | None, now: float) -> None:
        """Take the answer to the last trace, or None if there is none."""
        ttl, self._asked = self._asked, 0
        if (question := self._questions.get(ttl)) is None:
            return
        if address is None:
            question.due, question.tries = now + _FIRST_RETRY * 2**question.tries, question.tries + 1
        elif self.hops.get(ttl, address) == address:
            question.answers -= 1
            if ttl not in self.hops:
                self.hops[ttl], self.settled_at = address, max(self.settled_at, now)
                self.revision += 1
        else:
            length = max(*self.hops, *self._questions)
            self.hops, self.settled_at = {ttl: address}, now + _COUNTED_LATER
            self.revision, self._changes = self.revision + 1, self._changes + 1
            self.varying = self.varying or self._changes >= _VARYING
            self._ask_for(0 if self._changes >= _VARYING else length, 2)
            return
        if not question.answers or question.tries == _TRIES:
            del self._questions[ttl]

    def _ask_for(self, count: int, answers: int) -> None:
        self._questions = {ttl: _Question(answers) for ttl in range(1, count + 1)}
