"""The link to a work in this process: each phase is a call."""

from __future__ import annotations

import queue

from cw_snapshot.coordinator.node.operations.participant import Participant
from cw_snapshot.coordinator.protocol.barrier import Phase, Vote
from cw_snapshot.coordinator.protocol.transport import InboxMessage, PhaseAnswer, StreamEnded, Transport
from cw_snapshot.coordinator.signals import ignore_signals


class LocalTransport(Transport):
    """Nothing is lost or late here, so the member needs no epoch and no deadline: its guard watches."""

    epoch = 0

    def __init__(self, member: str, work: Participant) -> None:
        self.inbox = queue.Queue()
        self.work = work
        self.error: BaseException | None = None
        """The work's original exception. An error during undo replaces it."""
        self._member = member
        self._over = False

    def send_phase(self, phase: Phase) -> None:
        if phase is Phase.ABORT:
            self._undo()
            return
        try:
            answer = PhaseAnswer(Vote(self.epoch, self._member, phase, True), self.work.run_phase(phase))
        except Exception as error:
            self.error = error
            answer = PhaseAnswer(Vote(self.epoch, self._member, phase, False, str(error)))
        self.inbox.put(InboxMessage(self._member, answer))

    def finish(self, *, durable: bool) -> None:
        try:
            self.work.finish(durable=durable)
            self._over = True
        except Exception as error:
            self.error = error

    def close(self) -> None:
        self._undo()
        self.inbox.put(InboxMessage(self._member, StreamEnded(None)))

    def _undo(self) -> None:
        ignore_signals()  # if one comes just now, close() undoes
        if not self._over:
            self._over = True
            try:
                self.work.undo(self.error or self.cause)
            except Exception as worse:
                self.error = worse
