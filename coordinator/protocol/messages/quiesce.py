"""The reports and replies of the rounds in the phase CUT, which brings NCCL's ranks to a quiesce point."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Literal, NotRequired, TypedDict


class QuiesceStep(StrEnum):
    """What all nodes do next. The first three steps choose the NICs; the others search for the point."""

    PROBE = "probe"
    BIND = "bind"
    REFUSE = "refuse"

    TARGET = "target"
    """Let the ranks run until they reach their targets."""
    RETRY = "retry"
    """Thaw, let the job run for a moment, and freeze again."""
    PREPARE = "prepare"
    """Have rank 0 of each communicator make a new unique id."""
    ARM = "arm"
    """The point is reached: give all ranks the ids with which they can recreate their communicators."""
    FAIL = "fail"


class CommunicatorStatus(TypedDict):
    id: str
    rank: int
    size: int
    fresh: NotRequired[str]
    """On rank 0, after PREPARE: the new unique id."""


class RankStatus(TypedDict):
    """The fields that the coordinator reads of a process's status (docs/internals/nccl-library.md)."""

    pid: int
    busy: bool
    """The process is inside an NCCL call or group."""
    comms: list[CommunicatorStatus]
    counts: dict[str, int]
    connects: NotRequired[bool]
    """Its library can connect the peers of a new communicator at once."""


class RankGroupJson(TypedDict):
    """The ranks of one tree that have one network namespace and bootstrap address."""

    comms: list[str]
    address: str
    listeners: Mapping[str, tuple[str, int]]
    """The address and port of a test listener, by NIC."""
    token: str
    """What its listeners send to identify themselves."""
    binds: bool
    """Its ranks can be told to use another NIC."""


class QuiesceReport(TypedDict, total=False):
    """A node's report in one round."""

    statuses: list[RankStatus]
    sites: list[RankGroupJson]
    """In the first round, unless the agent is too old to test its NICs."""
    reached: list[list[str]]
    """After PROBE: for each rank group, the NICs over which it has reached the next one."""


ProbeTargets = dict[str, tuple[str, int, str]]
"""The address, port and token of the listener to connect to, by NIC."""


class ProbeReply(TypedDict):
    step: Literal[QuiesceStep.PROBE]
    values: list[ProbeTargets]
    """One for each rank group."""


class BindReply(TypedDict):
    step: Literal[QuiesceStep.BIND]
    values: list[str]
    """The NIC that each rank group is to use."""
    avoided: NotRequired[list[str]]
    """Describes the failed paths. Only one node gets this and `unchecked`, and warns for all."""
    unchecked: NotRequired[list[str]]
    """The participants whose agents are too old to test their NICs."""


RankStep = Literal[QuiesceStep.TARGET, QuiesceStep.RETRY, QuiesceStep.PREPARE, QuiesceStep.ARM]


class RankReply(TypedDict):
    step: RankStep
    values: Sequence[Mapping[str, int | str]]
    """The step's arguments for each process."""


class FailureReply(TypedDict):
    step: Literal[QuiesceStep.REFUSE, QuiesceStep.FAIL]
    why: list[str]


QuiesceReply = ProbeReply | BindReply | RankReply | FailureReply
