"""A worker's conversation with the coordinator.

The worker answers each phase with a *vote*: yes with the phase's result, or no with an error. Two commands
end an operation early (`ENDINGS`): ABORT undoes it, and SETTLE learns and applies the outcome of a migration
that may be committed. A command carries the operation's number, its *epoch*.

One thread reads the coordinator's messages (`listen`), and the main thread obeys them (`run`).
"""

from __future__ import annotations

import json
import logging
import queue

from cw_snapshot.coordinator.dataplane.cache.repeating_backend import UploadRepeats
from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.phases.participant import Participant
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import (
    ENDINGS,
    BarrierParticipant,
    Phase,
    PhaseCommand,
    Reaction,
    Vote,
)
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import phase_types, remote_errors
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.errors import CwError
from cw_snapshot.errors.handling import Blame

_log = logging.getLogger(__name__)
_UNREACHABLE = "the coordinator can't be reached any more"
_NO_REPLY = ""
Incoming = PhaseCommand | wire.Finish | None
"""The type of the messages that the worker's main thread waits for: the coordinator's command to run a phase
or to finish, or None when the connection to the agent has closed.
"""


class OperationWorker:
    """The worker's main loop: it runs the phases that the coordinator commands through the agent, and sends
    back whether each succeeded. `BarrierParticipant` decides which commands to obey.
    """

    def __init__(self, frames: FramedSocket, barrier: BarrierParticipant) -> None:
        self._frames = frames
        self._barrier = barrier
        """A state machine that turns commands into reactions. Its `over` is true once no phase will follow.
        Its `why` is the reason for an early end, and otherwise empty.
        """
        self._inbox: runtime.Queue[Incoming] = runtime.new_queue()
        self._replies: runtime.Queue[str] = runtime.new_queue()
        """The replies for :meth:`exchange`, as JSON, or `_NO_REPLY` if none will come."""
        self._error: BaseException | None = None
        self._why_abandoned = ""
        """Why the coordinator will command no more phases: it aborted, or is unreachable. Empty until then.
        Once it is set, a running phase fails at its next progress report.
        """
        self._inputs: dict[Phase, str] = {}
        """The JSON that came with the command for a phase, until that phase runs."""
        self._progress_due = 0.0
        self._others_advanced_at = 0.0
        """When the coordinator last said that other trees make progress."""
        self.repeats = UploadRepeats()
        self._group: GroupMember | None = None

    @property
    def node(self) -> str:
        return self._barrier.node

    @property
    def failure(self) -> BaseException | None:
        """The error with which this node's part of the operation failed; None if it has not failed."""
        return self._error or (NodeGaveUpError(why=self._barrier.why) if self._barrier.why else None)

    @property
    def _all_phases_succeeded(self) -> bool:
        return self._barrier.over and not self._barrier.why

    def send(self, message: wire.FromNode) -> None:
        self._frames.send(message)

    def join_group(self, request: GroupRequest, tree: int) -> GroupMember:
        """Return the broker that tells a take which chunks its group leaves to this tree. Call this before
        :meth:`run`.
        """
        self._group = GroupMember(request, tree)
        if self._group.port:
            self.send(wire.FromNode(claims_port=self._group.port))
        return self._group

    def progress(self, done: int, total: int) -> None:
        """Tell the coordinator how many of its bytes the running phase has processed: at first, at the end,
        and once a second between.

        :raises NodeGaveUpError: the phase was abandoned.
        """
        if self._why_abandoned:
            raise NodeGaveUpError(why=self._why_abandoned)
        now = runtime.monotonic()
        is_complete = total > 0 and done == total
        if now < self._progress_due and not is_complete:
            return
        self._progress_due = now + deadlines.PROGRESS.total_seconds()
        progress = wire.Progress(phase=Phase.PAGES, done_bytes=done, total_bytes=total)
        with dropping(OSError):  # `listen` learns of a closed socket too
            self.send(wire.FromNode(progress=progress))

    def exchange(self, question: QuiesceReport) -> QuiesceReply:
        """Send this participant's report in one round of the search for a quiesce point, and wait for the
        coordinator's reply.

        :raises NodeGaveUpError: the phase was abandoned.
        """
        self.send(wire.FromNode(question=json.dumps(question)))
        text = self._replies.get()
        if text == _NO_REPLY:
            raise NodeGaveUpError(why=self._why_abandoned)
        reply: QuiesceReply = json.loads(text)
        check(reply, QuiesceReply, "The coordinator's reply in the search for a quiesce point")
        return reply

    def listen(self, participant: Participant) -> None:
        """Read the coordinator's messages, and pass each to the thread that waits for it. This runs in its
        own thread, because a running phase needs some of them, such as the replies for :meth:`exchange`.
        """
        while True:
            message = self._frames.receive(wire.ToNode())
            if message is None:
                break
            kind = message.WhichOneof("body")
            if kind == "claims_port" and self._group:
                self._group.connect(message.claims_port)
            elif kind == "others_advance":
                self._others_advanced_at = runtime.monotonic()
            elif kind == "command":
                self._queue_command(participant, message)
            elif kind == "reply":
                self._replies.put(message.reply)
            elif kind == "finish":
                self._inbox.put(message.finish)
        self._abandon(participant, _UNREACHABLE)
        self._inbox.put(None)

    def _queue_command(self, participant: Participant, message: wire.ToNode) -> None:
        command = message.command
        try:
            phase = Phase(command.phase)
        except ValueError as error:  # if this thread ended, the worker would wait for ever
            log_dropped(error)
            phase = Phase.ABORT
        if command.epoch == self._barrier.epoch:
            if phase in ENDINGS:  # at once, since the main thread may be waiting within a phase
                self._abandon(participant, "the coordinator gave up")
            elif command.json:
                self._inputs[phase] = command.json
        self._inbox.put(PhaseCommand(command.epoch, phase))

    def _abandon(self, participant: Participant, why: str) -> None:
        """Wake whatever waits for the coordinator or for other nodes, so that a running phase fails."""
        self._why_abandoned = self._why_abandoned or why
        self.repeats.abandoned = True
        if self._group:
            self._group.close()
        self._replies.put(_NO_REPLY)
        participant.interrupt(why)

    def run(self, participant: Participant) -> None:
        """Run phases as the coordinator commands, until the operation is over."""
        runtime.start_thread(self.listen, participant, name="agent")
        while True:
            try:
                message = self._inbox.get(timeout=self._seconds_left(participant))
            except queue.Empty:
                if self._seconds_left(participant):  # other trees' progress has extended the limit
                    continue
                why = (
                    f"the coordinator did not end the pause (no GO) within {participant.pause_limit:g} s: "
                    "the job resumes by itself"
                )
                self._react(participant, self._barrier.lose_coordinator(why))
                continue
            if isinstance(message, PhaseCommand):
                if message == PhaseCommand(self._barrier.epoch, Phase.ABORT):
                    participant.aborted = True
                self._react(participant, self._barrier.command(message))
            elif message is None:  # the connection to the agent has closed
                if not self._barrier.over:
                    self._react(participant, self._barrier.lose_coordinator(_UNREACHABLE))
                elif self._all_phases_succeeded:  # but we have not heard of a commit
                    participant.finish(durable=False)
                return
            else:  # the coordinator's last message, `Finish`
                if self._all_phases_succeeded:
                    participant.finish(durable=message.durable)
                return

    def refuse(self, phase: Phase, error: BaseException) -> None:
        """Report a failure to the coordinator, for an operation that can't even begin, or for an error
        outside any phase.
        """
        self._error = error
        self._vote(Vote(self._barrier.epoch, self._barrier.node, phase, yes=False), result={})

    def _seconds_left(self, participant: Participant) -> float | None:
        """Return how much longer the stopped tree may wait for the others; None if it is not waiting."""
        if participant.stopped_since is None:
            return None
        since = max(participant.stopped_since, self._others_advanced_at)
        return max(0.0, since + participant.pause_limit - runtime.monotonic())

    def _react(self, participant: Participant, *reactions: Reaction | None) -> None:
        """Do what the barrier has decided: send a vote, run a phase, or end the operation. After a phase, the
        barrier decides on further reactions.
        """
        result: JsonObject = {}
        pending = list(reactions)
        undone = False
        while pending:
            reaction = pending.pop(0)
            if reaction is None:
                continue
            if isinstance(reaction, Vote):
                self._vote(reaction, result)
            elif reaction.phase in ENDINGS:
                _log.info("%s: %s", reaction.phase, self._barrier.why or self._why_abandoned)
                try:
                    if reaction.phase is Phase.SETTLE:
                        participant.settle()
                    else:
                        participant.undo(self._error)
                        undone = True
                except Exception as undo_error:
                    log_unexpected(undo_error)
                    self._error = undo_error
                    if not pending:  # no later vote would report it
                        self.refuse(Phase.ABORT, undo_error)
            else:
                result, why_failed = self._try_phase(participant, reaction.phase)
                pending = [*self._barrier.done(reaction.phase, why_failed), *pending]
        if undone:  # only after the vote, from which the other nodes learn that they must undo too
            self._finish_undo(participant)

    def _try_phase(self, participant: Participant, phase: Phase) -> tuple[JsonObject, str]:
        """Run a phase. Return its result, and why it has failed, or ""."""
        self._progress_due = 0.0
        try:
            return self._run_phase(participant, phase), ""
        except Exception as error:
            log_unexpected(error)
            self._error = error
            return {}, error.message if isinstance(error, CwError) else repr(error)

    def _run_phase(self, participant: Participant, phase: Phase) -> JsonObject:
        _log.info("phase %s begins", phase)
        text = self._inputs.pop(phase, "")
        if text:
            received = json.loads(text)
            phase_types.check_input(phase, received)
            participant.receive_input(received)
        return participant.run_phase(phase)

    def _finish_undo(self, participant: Participant) -> None:
        try:
            participant.finish_undo()
        except Exception as undo_error:
            self.refuse(Phase.ABORT, undo_error)

    def _vote(self, vote: Vote, result: JsonObject) -> None:
        if vote.yes:
            text = json.dumps(result)
        elif self._error is not None:
            text = remote_errors.to_text(self._error)
        else:
            text = remote_errors.to_text(NodeGaveUpError(why=vote.why))
        message = wire.Vote(epoch=vote.epoch, phase=vote.phase.value, yes=vote.yes, json=text)
        with dropping(OSError):  # `listen` learns of a closed socket too
            self.send(wire.FromNode(vote=message))


class NodeGaveUpError(CwError):
    """This node has abandoned the operation: {why}

    Fix: check what the other nodes report, then try again.
    """

    code = "node-gave-up"
    blames = Blame.OTHER_NODE
