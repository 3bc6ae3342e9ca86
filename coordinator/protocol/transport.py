"""The interface through which the coordinator reaches the participants of an operation, and their messages.

There are two transports: direct calls in the same process, and gRPC streams to agents. Streams also carry
*rounds* within a phase, in which every participant sends a report and waits for its reply; the search for an
NCCL quiesce point uses them. A lone participant runs its rounds by itself.
"""

from __future__ import annotations

import queue
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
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
    """A participant's progress message: how many bytes it has processed in the current phase, and of how
    many.
    """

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
    """The error with which the connection to the participant broke; None if it ended normally."""


@dataclass(frozen=True, slots=True)
class InboxMessage:
    """A message from a participant, with that participant's name."""

    node: str
    what: PhaseAnswer | RoundReport | BytesDone | StreamEnded
    agreeing: Sequence[str] = ()
    """Other participants that have sent the same yes, with the same result. They share that object."""


class Transport(ABC):
    """The coordinator's connections to all participants of one operation. No method raises a participant's
    error: that arrives as a message in the queue `inbox`.
    """

    epoch: int
    inbox: queue.SimpleQueue[InboxMessage]
    cause: Exception | None = None
    """The error, such as a signal, that made the coordinator abandon the operation; None if there is none. A
    participant in the same process gets it when it undoes its part, to attach details such as criu's log.
    """

    def attach_inputs(self, inputs: Mapping[str, JsonObject]) -> None:
        """Keep a message for each of these participants, to be sent with the next phase."""
        raise NotImplementedError

    @abstractmethod
    def send_phase(self, phase: Phase) -> None:
        """Tell every participant to run a phase."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """Tell the participants that the operation is over, after its last phase. `durable` says whether the
        snapshot was committed; only then does `take --stop` kill the trees.
        """

    @abstractmethod
    def close(self) -> None:
        """Stop sending to the participants. One that has not finished undoes its part; each then sends
        :class:`StreamEnded`.
        """

    def others_advance(self) -> None:  # noqa: B027
        """Tell the participants that wait for others that those make progress, which restarts their limit for
        waiting. A lone participant waits for nobody.
        """

    def reply(self, replies: Mapping[str, QuiesceReply]) -> None:
        """End one round of the search for a quiesce point, by sending each participant its reply. Only the
        transport to agents implements this.
        """
        raise NotImplementedError
