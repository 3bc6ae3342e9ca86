"""Drive all nodes through the phases of one operation."""

from __future__ import annotations

import gc
import logging
import queue
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import pairwise
from typing import cast

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, defer_signals, raise_if_interrupted
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import ENDINGS, PAUSING, RESTORE, Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject, PhaseKey, ResultT
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.protocol.transport import (
    BytesDone,
    InboxMessage,
    PhaseAnswer,
    RoundReport,
    StreamEnded,
    Transport,
)
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
OnProgress = Callable[[str, int, int], None]
"""Receives a participant's name, its bytes done, and its total bytes."""
RoundHandler = Callable[[Mapping[str, QuiesceReport], float], Mapping[str, QuiesceReply]]
"""Computes the coordinator's replies to all participants in one round of the search for a quiesce point, from
their reports and the time.
"""


@dataclass(slots=True)
class OperationResult:
    """What the coordinator has collected in one take, restore or migration: the participants' results and
    errors, and the time of each phase.
    """

    barrier: Barrier
    by_phase: dict[Phase, dict[str, JsonObject]] = field(default_factory=dict)
    """Each participant's result of each phase. Read them with :meth:`results`."""
    errors: dict[str, CwError] = field(default_factory=dict)
    """The most severe error (by exit code) of each participant that has failed, by participant name."""
    times: dict[str, float] = field(default_factory=dict)
    """Maps each phase's name to the seconds from the start of the first phase until all participants had
    finished this one.
    """
    silent: frozenset[str] = frozenset()
    """The names of the participants that did not confirm that they had finished or undone their part, so the
    state of their trees is unknown.
    """
    raised: Exception | None = None
    """The error that stopped the coordinator itself, such as a signal or a commit that failed."""

    @property
    def durations(self) -> dict[str, float]:
        """Seconds that each phase took."""
        spans = pairwise([0.0, *self.times.values()])
        return {phase: round(end - begin, 6) for phase, (begin, end) in zip(self.times, spans, strict=True)}

    def results(self, key: PhaseKey[ResultT]) -> Mapping[str, ResultT]:
        """Return the results of one phase, for each participant that has completed it."""
        return cast("Mapping[str, ResultT]", self.by_phase.get(key.phase, {}))


class PhaseDriver:
    """Tells all nodes to run each phase of an operation, and passes their answers to the `Barrier`, which
    decides what comes next.
    """

    def __init__(
        self,
        barrier: Barrier,
        transport: Transport,
        limits: Mapping[Phase, timedelta],
        progress: OnProgress,
        round_handler: RoundHandler | None = None,
    ) -> None:
        self._round_handler = round_handler
        self._round: dict[str, QuiesceReport] = {}
        self._barrier = barrier
        self._transport = transport
        self._limits = limits
        self._progress = progress
        self._open = set(barrier.nodes)
        self._unsure: set[str] = set()
        self._deadline = 0.0
        self._bytes_done: dict[str, int] = {}
        self._most_bytes = 0
        """The largest total that a participant has reported."""
        self._told_waiting = runtime.monotonic()
        self.result = OperationResult(barrier)

    def run_to_end(
        self,
        before: Callable[[Phase], None],
        conclude: Callable[[OperationResult], bool],
        settling: timedelta,
    ) -> OperationResult:
        """Run all phases, conclude the operation, and wait for the participants to finish. Failures are in
        the result.

        :param conclude: called once the last phase has succeeded everywhere. It returns whether the snapshot
            is durable, which the participants are told.
        :param settling: how long to wait for the participants.
        """
        try:
            try:
                self.run(before)
                agreed = self._barrier.outcome is BarrierOutcome.DONE and self.result.raised is None
                durable = agreed and conclude(self.result)
            finally:
                defer_signals()
            if agreed:
                _log.info("all phases have succeeded; durable: %s", durable)
                self._transport.finish(durable=durable)
        except Exception as error:
            log_unexpected(error)
            self.result.raised = self._transport.cause = error
        finally:
            self.result.silent = self.wait_for_participants(settling)
        return self.result

    def run(self, before: Callable[[Phase], None] = lambda _: None) -> OperationResult:
        """Run until every phase has succeeded on every node, or the operation ends early.

        A signal (:mod:`signals`) can end it too.

        :param before: called with each phase before it is sent; an exception ends the operation.
        """
        try:
            self._run(before)
        except InterruptedBySignalError as error:
            self.result.raised = self._transport.cause = error
            self._abort(f"the command was {error.message[:1].lower()}{error.message[1:].rstrip('.')}")
        except BaseException:
            self._abort("the coordinator gave up")
            raise
        finally:
            gc.enable()
        return self.result

    def _abort(self, why: str) -> None:
        _log.info("giving up: %s", why)
        following = self._barrier.fail(why)
        if following is not None:
            self._transport.send_phase(following)

    def _run(self, before: Callable[[Phase], None]) -> None:
        begun = runtime.monotonic()
        phase: Phase | None = self._barrier.begin()
        while phase is not None:
            if phase in ENDINGS:
                _log.info("%s: %s", phase, self._barrier.why)
                self._transport.send_phase(phase)
                break
            _log.info("phase %s begins", phase)
            before(phase)
            raise_if_interrupted()
            if phase in PAUSING:
                gc.disable()  # with thousands of nodes a collection walks all their messages
            else:
                gc.enable()
            self._transport.send_phase(phase)
            if phase is Phase.PAGES:
                self._round_handler = None  # frees all ranks' statuses, now that the job runs
            following = self._await(phase)
            self.result.times[phase.value] = round(runtime.monotonic() - begun, 6)
            phase = following

    def _await(self, phase: Phase) -> Phase | None:
        """Collect the participants' answers to one phase. Returns the phase to send next.

        The phase does not time out while answers keep arriving, or while it moves bytes outside a pause.
        """
        limit = self._limits[phase]
        self._deadline = runtime.monotonic() + limit.total_seconds()
        while True:
            left = self._deadline - runtime.monotonic()
            try:
                arrived = self._transport.inbox.get(timeout=max(0.0, left))
            except queue.Empty:
                late = nodes_text(sorted(self._barrier.waiting_for))
                return self._barrier.fail(
                    f"no answer to {phase} from {late} within {limit.total_seconds():g} s"
                )
            following = self._handle(arrived)
            if following is not None or self._barrier.outcome:
                return following

    def _handle(self, arrived: InboxMessage) -> Phase | None:
        node = arrived.node
        what = arrived.what
        if isinstance(what, BytesDone):
            self._progress(node, what.done, what.total)
            self._note_progress(node, what)
            return None
        if isinstance(what, RoundReport):
            self._round[node] = what.report
            if self._round_handler is not None and len(self._round) == len(self._barrier.nodes):
                asked = self._round
                self._round = {}
                self._transport.reply(self._round_handler(asked, runtime.monotonic()))
            return None
        if isinstance(what, StreamEnded):
            self._open.discard(node)
            if what.error is not None:
                self._unsure.add(node)
                self._record_error(node, what.error)
            why = getattr(what.error, "plain", what.error.message) if what.error else "its worker ended"
            return self._barrier.fail(f"{node}: {why}")
        self._extend_deadline(deadlines.NETWORK)
        if what.vote.yes:
            results = self.result.by_phase.setdefault(what.vote.phase, {})
            results.update(dict.fromkeys((node, *arrived.agreeing), what.result))
        elif what.error is not None:
            self._record_error(node, what.error)
        return self._barrier.vote(what.vote, arrived.agreeing)

    def _extend_deadline(self, at_least: timedelta) -> None:
        self._deadline = max(self._deadline, runtime.monotonic() + at_least.total_seconds())

    def _note_progress(self, node: str, progress: BytesDone) -> None:
        phase = self._barrier.phase
        now = runtime.monotonic()
        self._most_bytes = max(self._most_bytes, progress.total)
        if phase not in deadlines.RENEWED_BY_PROGRESS or self._bytes_done.get(node) == progress.done:
            return
        self._bytes_done[node] = progress.done
        self._extend_deadline(self._limits[phase])
        if self._barrier.phases == RESTORE and now - self._told_waiting >= deadlines.ADVANCE.total_seconds():
            self._told_waiting = now
            self._transport.others_advance()

    def _record_error(self, node: str, error: CwError) -> None:
        known = self.result.errors.get(node)
        if known is None or error.exit_code > known.exit_code:
            self.result.errors[node] = error

    def wait_for_participants(self, limit: timedelta) -> frozenset[str]:
        """Close the transport and wait for every participant to finish. Return those that did not finish
        cleanly, whose state is unknown.
        """
        done = self._barrier.outcome is BarrierOutcome.DONE
        self._transport.close()
        self._deadline = runtime.monotonic() + (limit + deadlines.freeing(self._most_bytes)).total_seconds()
        while self._open:
            try:
                arrived = self._transport.inbox.get(timeout=max(0.0, self._deadline - runtime.monotonic()))
            except queue.Empty:
                break
            if isinstance(arrived.what, StreamEnded):
                self._extend_deadline(deadlines.NETWORK)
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
