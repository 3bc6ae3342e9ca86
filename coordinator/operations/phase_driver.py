"""Drive all nodes through the phases of one operation."""

from __future__ import annotations

import gc
import queue
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import pairwise
from typing import Any

from cw_snapshot.coordinator.protocol.barrier import ENDINGS, Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.transport import (
    BytesDone,
    Facts,
    InboxMessage,
    PhaseAnswer,
    RoundReport,
    StreamEnded,
    Transport,
)
from cw_snapshot.coordinator.signals import InterruptedBySignalError, ignore_signals, raise_if_interrupted
from cw_snapshot.errors import CwError

OnProgress = Callable[[str, int, int], None]
"""Node, bytes done, total bytes."""
RoundHandler = Callable[[Mapping[str, Facts], float], Mapping[str, Facts]]
"""Turns the questions of all members, and the time, into their replies."""


@dataclass(slots=True)
class OperationResult:
    """The result of an operation."""

    barrier: Barrier
    facts: dict[Phase, dict[str, dict[str, Any]]] = field(default_factory=dict)
    """What each node reported for each phase."""
    errors: dict[str, CwError] = field(default_factory=dict)
    """The worst error on each node."""
    times: dict[str, float] = field(default_factory=dict)
    """Seconds from the start until all members had finished each phase."""
    silent: frozenset[str] = frozenset()
    """Members that have not confirmed the end of their part."""
    raised: Exception | None = None
    """What stopped the lead itself: a signal, or a commit that failed."""

    @property
    def durations(self) -> dict[str, float]:
        """Seconds that each phase took."""
        spans = pairwise([0.0, *self.times.values()])
        return {phase: round(end - begin, 6) for phase, (begin, end) in zip(self.times, spans, strict=True)}

    def merged(self, member: str, *phases: Phase) -> Facts:
        """A member's merged facts from these phases, as far as it completed them."""
        return {k: v for phase in phases for k, v in self.facts.get(phase, {}).get(member, {}).items()}


class PhaseDriver:
    """Sends the barrier's phases to the nodes and passes their votes back."""

    def __init__(
        self,
        barrier: Barrier,
        links: Transport,
        limits: Mapping[Phase, timedelta],
        progress: OnProgress,
        chair: RoundHandler | None = None,
    ) -> None:
        self._chair = chair
        self._round: dict[str, Facts] = {}
        self._barrier = barrier
        self._links = links
        self._limits = limits
        self._progress = progress
        self._open = set(barrier.nodes)
        self._unsure: set[str] = set()
        self.result = OperationResult(barrier)

    def run_to_end(
        self,
        before: Callable[[Phase], None],
        conclude: Callable[[OperationResult], bool],
        settling: timedelta,
    ) -> OperationResult:
        """The whole operation: :meth:`run`, conclude, :meth:`wait_for_participants`. Failures are in the
        result.

        :param conclude: called after the last yes; returns `durable` for the members.
        """
        try:
            try:
                self.run(before)
                agreed = self._barrier.outcome is BarrierOutcome.DONE and self.result.raised is None
                durable = agreed and conclude(self.result)
            finally:
                ignore_signals()
            if agreed:
                self._links.finish(durable=durable)
        except Exception as error:
            self.result.raised = self._links.cause = error
        finally:
            self.result.silent = self.wait_for_participants(settling)
        return self.result

    def run(self, before: Callable[[Phase], None] = lambda _: None) -> OperationResult:
        """Run until every node has voted yes in every phase, or the operation ends early.

        A signal (:mod:`signals`) can end it too.

        :param before: called with each phase before it is sent; an exception ends the operation.
        """
        try:
            self._run(before)
        except InterruptedBySignalError as error:
            self.result.raised = self._links.cause = error
            self._abort(f"the command was {error.message[:1].lower()}{error.message[1:].rstrip('.')}")
        except BaseException:
            self._abort("the coordinator gave up")
            raise
        finally:
            gc.enable()
        return self.result

    def _abort(self, why: str) -> None:
        if (told := self._barrier.fail(why)) is not None:
            self._links.send_phase(told)

    def _run(self, before: Callable[[Phase], None]) -> None:
        begun = time.monotonic()
        phase: Phase | None = self._barrier.begin()
        while phase is not None:
            if phase in ENDINGS:
                self._links.send_phase(phase)
                break
            before(phase)
            raise_if_interrupted()
            if phase is Phase.STOP:
                gc.disable()  # with thousands of nodes a collection walks all their messages, in the pause
            self._links.send_phase(phase)
            following = self._await(phase)
            if phase is Phase.GO:
                gc.enable()
            self.result.times[phase.value] = round(time.monotonic() - begun, 6)
            phase = following

    def _await(self, phase: Phase) -> Phase | None:
        """Collect the votes of one phase. Returns the phase to send next."""
        limit = self._limits[phase]
        deadline = time.monotonic() + limit.total_seconds()
        while True:
            left = deadline - time.monotonic()
            try:
                arrived = self._links.inbox.get(timeout=max(0.0, left))
            except queue.Empty:
                late = ", ".join(sorted(self._barrier.waiting_for))
                return self._barrier.fail(
                    f"no answer to {phase} from {late} within {limit.total_seconds():g} s"
                )
            told = self._handle(arrived)
            if told is not None or self._barrier.outcome:
                return told

    def _handle(self, arrived: InboxMessage) -> Phase | None:
        node, what = arrived.node, arrived.what
        if isinstance(what, BytesDone):
            self._progress(node, what.done, what.total)
            return None
        if isinstance(what, RoundReport):
            self._round[node] = what.facts
            if self._chair is not None and len(self._round) == len(self._barrier.nodes):
                asked, self._round = self._round, {}
                self._links.reply(self._chair(asked, time.monotonic()))
            return None
        if isinstance(what, StreamEnded):
            self._open.discard(node)
            if what.error is not None:
                self._unsure.add(node)
                self._record_error(node, what.error)
            why = getattr(what.error, "plain", what.error.message) if what.error else "its worker ended"
            return self._barrier.fail(f"{node}: {why}")
        if what.vote.yes:
            self.result.facts.setdefault(what.vote.phase, {})[node] = what.facts
        elif what.error is not None:
            self._record_error(node, what.error)
        return self._barrier.vote(what.vote)

    def _record_error(self, node: str, error: CwError) -> None:
        known = self.result.errors.get(node)
        if known is None or error.exit_code > known.exit_code:
            self.result.errors[node] = error

    def wait_for_participants(self, limit: timedelta) -> frozenset[str]:
        """Wait for every node to finish. Returns those that did not finish cleanly: their state is
        unknown."""
        done = self._barrier.outcome is BarrierOutcome.DONE
        self._links.close()
        deadline = time.monotonic() + limit.total_seconds()
        while self._open:
            try:
                arrived = self._links.inbox.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                break
            if isinstance(arrived.what, StreamEnded):
                self._open.discard(arrived.node)
                # One that never heard of the operation's end: the stream broke.
                if arrived.what.error is not None:
                    self._unsure.add(arrived.node)
                    self._record_error(arrived.node, arrived.what.error)
            elif isinstance(arrived.what, PhaseAnswer) and arrived.what.error is not None:
                if done:
                    self._unsure.add(arrived.node)
                self._record_error(arrived.node, arrived.what.error)
        return frozenset(self._open | self._unsure)
