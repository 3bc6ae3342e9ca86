"""Drive all participants through the phases of one operation.

For each phase, the driver sends a command to all participants, and reads the transport's inbox until the
`Barrier` names the next phase. After a failure that is one of the `ENDINGS`, such as ABORT. A message is:

- `PhaseAnswer`: a vote, which is yes with the phase's result, or no with an error.
- `BytesDone`: progress, which may extend the phase's deadline.
- `RoundReport`: a tree's state in the search for a quiesce point. When all have reported, each gets a reply.
- `StreamEnded`: the participant has ended or is cut off.

As in `Barrier`, a `node` here is the name of a participant.
"""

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
        self._round_reports: dict[str, QuiesceReport] = {}
        self._barrier = barrier
        self._transport = transport
        self._limits = limits
        self._progress = progress
        self._open = set(barrier.nodes)
        """The participants whose streams have not ended yet."""
        self._unconfirmed: set[str] = set()
        """The participants whose streams broke, or that failed after the last phase."""
        self._deadline = 0.0
        self._bytes_done: dict[str, int] = {}
        self._most_bytes = 0
        """The largest total that a participant has reported."""
        self._progress_announced_at = runtime.monotonic()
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
                all_succeeded = self._barrier.outcome is BarrierOutcome.DONE and self.result.raised is None
                durable = False
                if all_succeeded:
                    durable = conclude(self.result)
            finally:
                defer_signals()
            if all_succeeded:
                _log.info("all phases have succeeded; durable: %s", durable)
                self._transport.finish(durable=durable)
        except Exception as error:
            log_unexpected(error)
            self._record_own_error(error)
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
            self._record_own_error(error)
            reason = error.message[:1].lower() + error.message[1:].rstrip(".")
            self._abort(f"the command was {reason}")
        except BaseException:
            self._abort("the coordinator gave up")
            raise
        finally:
            gc.enable()
        return self.result

    def _record_own_error(self, error: Exception) -> None:
        self.result.raised = error
        self._transport.cause = error

    def _abort(self, why: str) -> None:
        _log.info("giving up: %s", why)
        next_phase = self._barrier.fail(why)
        if next_phase is not None:
            self._transport.send_phase(next_phase)

    def _run(self, before: Callable[[Phase], None]) -> None:
        started_at = runtime.monotonic()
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
                gc.disable()  # a collection would walk thousands of nodes' messages while the job is paused
            else:
                gc.enable()
            self._transport.send_phase(phase)
            if phase is Phase.PAGES:
                # The pause is over. Dropping the handler frees what it has stored about every rank.
                self._round_handler = None
            next_phase = self._await(phase)
            self.result.times[phase.value] = round(runtime.monotonic() - started_at, 6)
            phase = next_phase

    def _await(self, phase: Phase) -> Phase | None:
        """Collect the participants' answers to one phase. Returns the phase to send next.

        The phase does not time out while answers keep arriving, or while it moves bytes outside a pause.
        """
        limit = self._limits[phase]
        self._deadline = runtime.monotonic() + limit.total_seconds()
        while True:
            seconds_left = self._deadline - runtime.monotonic()
            try:
                message = self._transport.inbox.get(timeout=max(0.0, seconds_left))
            except queue.Empty:
                late_nodes = nodes_text(sorted(self._barrier.waiting_for))
                return self._barrier.fail(
                    f"no answer to {phase} from {late_nodes} within {limit.total_seconds():g} s"
                )
            next_phase = self._handle(message)
            if next_phase is not None or self._barrier.outcome:
                return next_phase

    def _handle(self, message: InboxMessage) -> Phase | None:
        """Handle one participant's message. Return the phase to send now, or None if there is none yet."""
        node = message.node
        body = message.what
        if isinstance(body, BytesDone):
            self._progress(node, body.done, body.total)
            self._note_progress(node, body)
            return None
        if isinstance(body, RoundReport):
            self._round_reports[node] = body.report
            if self._round_handler is not None and len(self._round_reports) == len(self._barrier.nodes):
                reports = self._round_reports
                self._round_reports = {}
                self._transport.reply(self._round_handler(reports, runtime.monotonic()))
            return None
        if isinstance(body, StreamEnded):
            self._open.discard(node)
            if body.error is not None:
                self._unconfirmed.add(node)
                self._record_error(node, body.error)
            why = "its worker ended"
            if body.error:
                # Not `message_without_node`: a take on one machine imports nothing from `protocol.wire`.
                why = getattr(body.error, "plain", body.error.message)
            return self._barrier.fail(f"{node}: {why}")

        # What is left is a participant's answer to a phase.
        self._extend_deadline(deadlines.NETWORK)
        if body.vote.yes:
            results = self.result.by_phase.setdefault(body.vote.phase, {})
            # `agreeing` names the other participants that have sent the very same vote.
            results.update(dict.fromkeys((node, *message.agreeing), body.result))
        elif body.error is not None:
            self._record_error(node, body.error)
        return self._barrier.vote(body.vote, message.agreeing)

    def _extend_deadline(self, at_least: timedelta) -> None:
        self._deadline = max(self._deadline, runtime.monotonic() + at_least.total_seconds())

    def _note_progress(self, node: str, progress: BytesDone) -> None:
        """Renew the phase's deadline if the participant has moved more bytes."""
        phase = self._barrier.phase
        now = runtime.monotonic()
        self._most_bytes = max(self._most_bytes, progress.total)
        if phase not in deadlines.RENEWED_BY_PROGRESS or self._bytes_done.get(node) == progress.done:
            return
        self._bytes_done[node] = progress.done
        self._extend_deadline(self._limits[phase])
        # Participants that have finished the phase must learn that the others advance, or they would give up.
        announcement_is_due = now - self._progress_announced_at >= deadlines.ADVANCE.total_seconds()
        if self._barrier.phases == RESTORE and announcement_is_due:
            self._progress_announced_at = now
            self._transport.others_advance()

    def _record_error(self, node: str, error: CwError) -> None:
        earlier_error = self.result.errors.get(node)
        if earlier_error is None or error.exit_code > earlier_error.exit_code:
            self.result.errors[node] = error

    def wait_for_participants(self, limit: timedelta) -> frozenset[str]:
        """Close the transport and wait for every participant to finish. Return those that did not finish
        cleanly, whose state is unknown.
        """
        all_succeeded = self._barrier.outcome is BarrierOutcome.DONE
        self._transport.close()
        self._deadline = runtime.monotonic() + (limit + deadlines.freeing(self._most_bytes)).total_seconds()
        while self._open:
            try:
                message = self._transport.inbox.get(timeout=max(0.0, self._deadline - runtime.monotonic()))
            except queue.Empty:
                break
            if isinstance(message.what, StreamEnded):
                self._extend_deadline(deadlines.NETWORK)
                self._open.discard(message.node)
                # If its stream broke, the participant may never have heard how the operation ended.
                if message.what.error is not None:
                    self._unconfirmed.add(message.node)
                    self._record_error(message.node, message.what.error)
            elif isinstance(message.what, PhaseAnswer) and message.what.error is not None:
                if all_succeeded:
                    self._unconfirmed.add(message.node)
                self._record_error(message.node, message.what.error)
        return frozenset(self._open | self._unconfirmed)
