"""Deciding which hop of a flow to ask for next, and remembering the answers. Pure.

As in traceroute, a *trace* is a probe with a small TTL, which the router at that hop answers. A *pass* asks
for all hops of a flow, which is the series of probes from one socket.

Switches answer only so many traces a second, and none beyond a dead link. So a silent hop is asked again at
growing intervals, and meanwhile keeps its last answer. Linux answers each host once a second, after a burst
of 6. So the flows of a NIC share those answers, and the traces that matter most go first.

`FlowTracer` keeps one flow's route and the hops that it still wants to ask for. `NicTracer` chooses among the
due traces of a NIC's flows, in this order:

1. Urgent: the coordinator suspects a link on the flow's route, and its *verdict* on that link waits.
2. Unknown: the hop has never answered, or is *in doubt* because another flow has moved off the same router.
3. Routine: a known hop is asked again. That reveals a *varying* flow, whose packets take different routes.

A flow is traced from its own socket: at the start, every 15 s in a test or every minute otherwise, and again
before a link is suspected. It counts only from when its present route became known, so no link is blamed for
what happened on another, as when one leaves ECMP.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from cw_snapshot.coordinator.protocol.messages.probes import MAX_HOPS

_FIRST_RETRY = 0.1
_LONGEST_RETRY = 2.0
_TRIES = 16
_COUNTED_LATER = 2.0
"""The seconds for which the receiver may still count late probes of the route before."""
_CHANGES_IF_VARYING = 2
"""A flow whose route changes so often within one pass has no fixed route."""
_BURST = 16
_SILENT_PER_SECOND = 8
"""How many traces of one NIC and TTL may stay unanswered. An answered trace costs nothing."""
_LEARNING_SECONDS = 2.0
"""For so long after a new hop has answered, routine traces leave the routers' answers to unknown hops."""
_URGENT_PAUSE = 4.0
"""Within `_LEARNING_SECONDS`, urgent traces get one answer in so many seconds, or they could use up all."""
_LEAST_AGREEING = 4
"""So many answers must agree before a first hop is assumed for the NIC's other flows, so that their later
hops can be traced. A bonded NIC may have two leaves, so each flow is still asked for its own first hop.
"""


class _Need(IntEnum):
    """Why a hop is asked for. The lowest goes first."""

    URGENT = 0
    UNKNOWN = 1
    ROUTINE = 2


@dataclass(slots=True)
class _Question:
    """A hop that the present pass still has to trace."""

    missing_answers: int
    silent_tries: int = 0
    due: float = 0.0
    urgent: bool = False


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
    assumed: bool = False
    """Whether only other flows of the NIC have answered for the first hop."""
    _questions: dict[int, _Question] = field(default_factory=dict)
    _pending_ttl: int = 0
    """The TTL of the trace that is under way; 0 if there is none."""
    _changes: int = 0
    """How often the route has changed in this pass."""
    _asked_at: dict[int, float] = field(default_factory=dict)
    _doubted: set[int] = field(default_factory=set)
    """The TTLs at which another flow has left the same router, and this flow has had no answer since."""

    def begin_pass(self, length: int, *, urgent: bool = False) -> None:
        """Ask for all hops again. The first pass asks twice, which shows whether the flow has a fixed route.

        :param length: how many routers the opposite flow passes, or -1 if that is not known.
        :param urgent: a verdict waits for the answers.
        """
        hop_count = MAX_HOPS if length < 0 else min(length, MAX_HOPS)
        route_may_vary = self.varying or not self.hops
        self._replace_questions(hop_count, answers=2 if route_may_vary else 1, urgent=urgent)
        self.varying = self._changes >= _CHANGES_IF_VARYING
        self._changes = 0

    @property
    def route(self) -> dict[int, str]:
        """The hops that are not in doubt."""
        return {ttl: address for ttl, address in self.hops.items() if ttl not in self._doubted}

    @property
    def untried(self) -> bool:
        """Whether the pass still has a hop to ask for that has not been silent."""
        questions = (question for ttl, question in self._open_questions() if ttl > 1 or not self.assumed)
        return self._pending_ttl != 0 or any(question.silent_tries == 0 for question in questions)

    @property
    def urgent(self) -> bool:
        """Whether a hop that a verdict waits for has not answered yet."""
        return any(question.urgent for _, question in self._open_questions())

    def _open_questions(self) -> Iterator[tuple[int, _Question]]:
        # A route is of use only up to its first gap, so an answer from beyond the gap would be wasted.
        return (
            (ttl, question) for ttl, question in self._questions.items() if ttl == 1 or ttl - 1 in self.hops
        )

    def due_traces(self, now: float) -> Iterator[tuple[_Need, float, int]]:
        """Yield for each hop that is due why it is needed, when it was last asked for, and its TTL."""
        for ttl, question in self._open_questions():
            if question.due <= now:
                if ttl not in self.hops or ttl in self._doubted:
                    need = _Need.UNKNOWN
                elif question.urgent:
                    need = _Need.URGENT
                else:
                    need = _Need.ROUTINE
                yield need, self._asked_at.get(ttl, -math.inf), ttl

    def ask(self, ttl: int, now: float) -> None:
        """Record that a trace leaves now. Call `note` before the next call."""
        self._pending_ttl = ttl
        self._asked_at[ttl] = now

    def doubt(self, ttl: int, address: str) -> None:
        """Withhold this hop, if the flow has it, until the hop answers again."""
        if self.varying or ttl in self._doubted:
            return
        if self.hops.get(ttl) == address:
            self._doubted.add(ttl)
            self._questions.setdefault(ttl, _Question(missing_answers=1))

    def note(self, address: str | None, now: float) -> None:
        """Take the answer to the last trace, or None if there is none."""
        ttl = self._pending_ttl
        self._pending_ttl = 0
        first_hop_answered = ttl == 1 and address is not None
        if first_hop_answered and ttl in self._questions:
            self.assumed = False
        self._learn(ttl, address, now)

    def assume(self, address: str, now: float) -> None:
        """Take the first hop on which other flows agree. It never replaces this flow's own answer."""
        question = self._questions.get(1)
        if question is None:
            return
        if 1 not in self.route:
            self._learn(1, address, now)
            self.assumed = True
            # `_learn` may have closed the question, but the flow's own answer is still wanted.
            reopened_question = self._questions.setdefault(1, question)
            reopened_question.missing_answers = 1
        elif self.hops[1] == address and not self.assumed:
            self._learn(1, address, now)

    def _learn(self, ttl: int, address: str | None, now: float) -> None:
        """Take an answer for a hop, if that hop is still asked for."""
        question = self._questions.get(ttl)
        if question is None:
            return
        if address is None:
            question.due = now + min(_LONGEST_RETRY, _FIRST_RETRY * 2**question.silent_tries)
            question.silent_tries += 1
        elif ttl not in self.hops or self.hops[ttl] == address:
            question.missing_answers -= 1
            question.urgent = False
            self._doubted.discard(ttl)
            if ttl not in self.hops:
                self.hops[ttl] = address
                self.settled_at = max(self.settled_at, now)
                self.revision += 1
        else:
            self._begin_new_route(ttl, address, now)
            return
        if not question.missing_answers or question.silent_tries == _TRIES:
            del self._questions[ttl]

    def _begin_new_route(self, ttl: int, address: str, now: float) -> None:
        """Another router has answered, so the route has changed. Forget the other hops, and ask anew."""
        length = max(*self.hops, *self._questions)
        self.hops = {ttl: address}
        self.settled_at = now + _COUNTED_LATER
        self._doubted.clear()
        self.revision += 1
        self._changes += 1
        if self._changes >= _CHANGES_IF_VARYING:
            self.varying = True
            self._questions = {}
        else:
            self._replace_questions(length, answers=2)

    def _replace_questions(self, count: int, answers: int, *, urgent: bool = False) -> None:
        self._questions = {ttl: _Question(answers, urgent=urgent) for ttl in range(1, count + 1)}


class NicTracer:
    """Chooses the traces of one NIC's flows."""

    def __init__(self, flows: int) -> None:
        self.flows = [FlowTracer() for _ in range(flows)]
        self._pending_ttls = [0] * flows
        """For each flow, the TTL of its trace that is under way, or 0."""
        self._credit: dict[int, float] = defaultdict(lambda: _BURST)
        """By TTL, how many more traces may stay unanswered: a token bucket."""
        self._credited_at = 0.0
        self._learned_at: dict[int, float] = defaultdict(lambda: -math.inf)
        self._confirmed_at: dict[int, float] = defaultdict(lambda: -math.inf)
        """By TTL, when a known hop last answered again. `_learned_at` is the same for new hops."""
        self._first_hops: deque[str] = deque(maxlen=_BURST)

    def next_ttls(self, now: float, muted: Sequence[int]) -> list[int]:
        """Return for each flow the TTL to trace with now, or 0. Call `note` before the next call."""
        for ttl, credit in self._credit.items():
            self._credit[ttl] = min(_BURST, credit + _SILENT_PER_SECOND * (now - self._credited_at))
        self._credited_at = now
        self._pending_ttls = [0] * len(self.flows)

        due_traces: list[tuple[_Need, float, int, int]] = []
        for index, flow in enumerate(self.flows):
            if not muted[index]:
                due_traces.extend((*trace, index) for trace in flow.due_traces(now))

        for need, _, ttl, index in sorted(due_traces):
            if self._pending_ttls[index]:  # a flow sends one trace at a time
                continue
            if self._credit[ttl] < 1 or self._must_wait(need, ttl, now):
                continue
            repeats_first_hop = ttl == 1 and 1 in self._pending_ttls
            if repeats_first_hop and self._shares_first_hop():  # one answer then serves all flows
                continue
            self._credit[ttl] -= 1
            self._pending_ttls[index] = ttl
            self.flows[index].ask(ttl, now)
        return list(self._pending_ttls)

    def _must_wait(self, need: _Need, ttl: int, now: float) -> bool:
        """Return whether a trace must leave the routers' few answers to hops that are still unknown."""
        if need == _Need.UNKNOWN or now >= self._learned_at[ttl] + _LEARNING_SECONDS:
            return False
        return need == _Need.ROUTINE or now < self._confirmed_at[ttl] + _URGENT_PAUSE

    def note(self, addresses: Sequence[str | None], now: float) -> None:
        """Take each flow's answer to the last traces."""
        abandoned_hops = set()
        first_hop = None
        for flow, ttl, address in zip(self.flows, self._pending_ttls, addresses, strict=True):
            previous_address = flow.hops.get(ttl)
            flow.note(address, now)
            if not ttl or address is None:
                continue
            self._credit[ttl] += 1
            if previous_address is None:
                self._learned_at[ttl] = now
            elif previous_address != address:
                abandoned_hops.add((ttl, previous_address))
            else:
                self._confirmed_at[ttl] = now
            if ttl == 1:
                first_hop = address
                self._first_hops.append(address)
        for ttl, address in abandoned_hops:
            self._doubt_hop(ttl, address, addresses)
        if first_hop and self._shares_first_hop():
            for flow in self.flows:
                flow.assume(first_hop, now)
        self._pending_ttls = [0] * len(self.flows)

    def _doubt_hop(self, ttl: int, address: str, answers: Sequence[str | None]) -> None:
        """Doubt a hop that some flow has left, in all flows for which it has not just answered.

        Routes change for many flows at once, and a router may take a minute to answer for all of them.
        """
        for flow, asked_ttl, answer in zip(self.flows, self._pending_ttls, answers, strict=True):
            if (asked_ttl, answer) != (ttl, address):
                flow.doubt(ttl, address)

    def _shares_first_hop(self) -> bool:
        return len(self._first_hops) >= _LEAST_AGREEING and len(set(self._first_hops)) == 1
