"""How the conductor reaches the members of an operation, and what comes back.

There are two kinds of links: a direct call in the same process, and streams to agents. Both also carry a
member's questions within a phase: its claims of chunks go to the lead's broker. Streams also carry rounds in
which all members confer; a lone member needs nobody for that.
"""

from __future__ import annotations

import queue
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.coordinator.protocol.barrier import Phase, Vote
from cw_snapshot.errors import CwError

Facts = dict[str, Any]
"""What a member reports of a phase; fit for JSON."""


@dataclass(frozen=True, slots=True)
class PhaseAnswer:
    """A vote, with the facts of a yes or the error of a no."""

    vote: Vote
    facts: Facts = field(default_factory=dict)
    error: CwError | None = None


@dataclass(frozen=True, slots=True)
class BytesDone:
    """Progress within a phase."""

    done: int
    total: int


@dataclass(frozen=True, slots=True)
class RoundReport:
    """A member's part of a round; it waits for its reply."""

    facts: Facts


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """A member will send no more."""

    error: CwError | None
    """Set if its link broke."""


@dataclass(frozen=True, slots=True)
class InboxMessage:
    """A message from a member."""

    node: str
    what: PhaseAnswer | RoundReport | BytesDone | StreamEnded


class Transport(ABC):
    """The links to all members of one operation. No method raises a member's error: it arrives as a vote."""

    epoch: int
    inbox: queue.Queue[InboxMessage]
    cause: Exception | None = None
    """What stopped the lead. A member in this process adds its evidence to it."""

    @abstractmethod
    def send_phase(self, phase: Phase) -> None:
        """Send a phase to every member."""

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """End the operation after its last phase. Only with `durable` does `take --stop` kill the trees."""

    @abstractmethod
    def close(self) -> None:
        """Stop sending. A member that has not finished undoes its part; each then sends
        :class:`StreamEnded`.
        """

    def reply(self, replies: Mapping[str, Facts]) -> None:
        """End a round, if these links carry any."""
        raise NotImplementedError
