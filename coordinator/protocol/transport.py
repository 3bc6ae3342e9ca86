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
    """A participant's vote, with the phase's result for a yes or the error for a no."""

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
    """A participant's report in a round. The participant now waits for its reply."""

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
    """The connections to all participants of one operation. No method raises a participant's error: that
    arrives in `inbox` as a vote.
    """

    epoch: int
    inbox: queue.Queue[InboxMessage]
    cause: Exception | None = None
    """The error that stopped the coordinator. A participant in this process adds its evidence to it."""

    @abstractmethod
    def send_phase(self, phase: Phase) -> None:
        """Tell every participant to run a phase."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """End the operation after its last phase. Only with `durable` does `take --stop` kill the trees."""

    @abstractmethod
    def close(self) -> None:
        """Stop sending. A participant that has not finished undoes its part; each then sends
        :class:`StreamEnded`.

        :class:`StreamEnded`.
        """

    def reply(self, replies: Mapping[str, QuiesceReply]) -> None:
        """End a round by sending each participant its reply. Only transports that carry rounds implement
        this.
        """
        raise NotImplementedError
