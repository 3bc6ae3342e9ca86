"""The interface through which the coordinator reaches the participants of an operation, and their messages.

There are two transports: direct calls in the same process, and gRPC streams to agents. Streams also carry
*rounds* within a phase, in which every participant sends a report and waits for its reply; the search for an
NCCL quiesce point uses them. A lone participant runs its rounds by itself.
"""

from __future__ import annotations

import queue
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field

from cw_snapshot.coordinator.protocol.barrier import Phase, Vote
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.quiesce import QuiesceReply, QuiesceReport
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class PhaseAnswer:
    """A participant's answer to a phase: whether it succeeded, with the phase's result or else the error."""

    vote: Vote
    result: JsonObject = field(default_factory=dict)
    error: CwError | None = None


@dataclass(frozen=True, slots=True)
class BytesDone:
    """Progress within a phase."""

    done: int
    total: int


@dataclass(frozen=True, slots=True)
class RoundReport:
    """A participant's report in one round of the search for a quiesce point. The participant now waits for
    the coordinator's reply.
    """

    report: QuiesceReport


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """Says that a participant will send no more messages."""

    error: CwError | None
    """Set if the connection to the participant broke."""


@dataclass(frozen=True, slots=True)
class InboxMessage:
    """A message from a participant, with that participant's name."""

    node: str
    what: PhaseAnswer | RoundReport | BytesDone | StreamEnded


class Transport(ABC):
    """The coordinator's connections to all participants of one operation. No method raises a participant's
    error: that arrives as a message in the queue `inbox`.
    """

    epoch: int
    inbox: queue.Queue[InboxMessage]
    cause: Exception | None = None
    """The error that stopped the coordinator. A participant that runs in this process adds its own details to
    that error.
    """

    @abstractmethod
    def send_phase(self, phase: Phase) -> None:
        """Tell every participant to run a phase."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """End the operation after its last phase. Only with `durable` does `take --stop` kill the trees."""

    @abstractmethod
    def close(self) -> None:
        """Stop sending to the participants. One that has not finished undoes its part; each then sends
        :class:`StreamEnded`.
        """

    def reply(self, replies: Mapping[str, QuiesceReply]) -> None:
        """End one round of the search for a quiesce point, by sending each participant its reply. Only the
        transport to agents implements this.
        """
        raise NotImplementedError
