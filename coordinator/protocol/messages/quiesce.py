"""The messages that the nodes and the coordinator exchange, round after round, to bring a job's ranks to a
quiesce point (the take's phase CUT).

In a round, each node sends a `QuiesceReport` and gets a `QuiesceReply`, whose `step` says what to do next.
(That is no training step.) There are three stages, each led by a module of coordinator/protocol/:

    stage                              module       the report has      the reply's step
    choose NICs for NCCL               nic_choice   sites, reached      probe, bind, refuse
    find the end of a training step    step_end     seeking             seek, sought
    find the quiesce point             quiesce      statuses or brief   a `RankStep`, refuse, fail

A take destroys and recreates the NCCL communicators, unless the job *keeps* them. A communicator's *roots*
are the ranks that make the ids with which it is recreated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, TypedDict

from cw_snapshot.errors import UsageError

BETWEEN_STEPS_LABEL = "between-steps"
"""A job with this label set to `on` gets the hook that lets a take pause it between two training steps."""
KEEP_LABEL = "keep-communicators"
"""A job whose label of this name is `on` starts with the variables that keep its NCCL communicators."""


def wants_between_steps(labels: Mapping[str, str]) -> bool:
    return labels.get(BETWEEN_STEPS_LABEL) == "on"


def with_between_steps(labels: Mapping[str, str], *, on: bool, gpu: bool) -> dict[str, str]:
    """Return the labels of a job that is to start with or without `--between-steps` and `--gpu`.

    :raises UsageError: the option or the label is given without `--gpu`.
    """
    labels = {**labels, BETWEEN_STEPS_LABEL: "on"} if on else dict(labels)
    if wants_between_steps(labels) and not gpu:
        raise UsageError(what="--between-steps frees GPU memory for a take; give --gpu too")
    return labels


def wants_keeping(labels: Mapping[str, str]) -> bool:
    return labels.get(KEEP_LABEL) == "on"


def with_keeping(labels: Mapping[str, str], *, on: bool, gpu: bool) -> dict[str, str]:
    """Return the labels of a job that is to start with or without `--keep-communicators` and `--gpu`.

    :raises UsageError: the option or the label is given without `--gpu`.
    """
    labels = {**labels, KEEP_LABEL: "on"} if on else dict(labels)
    if wants_keeping(labels) and not gpu:
        raise UsageError(what="--keep-communicators is for the NCCL of a GPU job; give --gpu too")
    return labels


class StepsStatus(TypedDict):
    """Where a process is in its training's steps."""

    number: int
    """How many steps have ended."""
    longest_ms: int
    """The longest of the last steps; 0 until the second has ended."""
    stands: bool
    """The training's thread waits at the end of a step."""


class CommunicatorStatus(TypedDict):
    id: str
    rank: int
    size: int
    fresh: NotRequired[str]
    """The ncclUniqueId with which the communicator will be recreated. Only its roots report one, after the
    step `prepare`.
    """


class KeepStatus(TypedDict):
    obstacle: str
    """Why the process can't keep its communicators through a take; empty if it can."""


class RankStatus(TypedDict):
    """One process's NCCL communicators and call counts: the fields that the coordinator reads of what our
    preloaded library reports (docs/internals/nccl-library.md).
    """

    pid: int
    busy: bool
    """The process is inside an NCCL call or group, or a CUDA graph's capture."""
    comms: list[CommunicatorStatus]
    counts: dict[str, int]
    """The numbers of NCCL calls: by communicator `ID` for collectives, by `ID:FROM:TO` for the others."""
    connects: NotRequired[bool]
    """True if our preloaded NCCL wrapper (libcwnccl.so) in this process can connect the ranks of a recreated
    communicator at once. Older wrappers leave that to the first NCCL call that needs a connection.
    """
    simulates: NotRequired[bool]
    """Only from a wrapper that connects them for collectives too: whether it need not launch any for that."""
    ranks_per_root: NotRequired[int]
    """How many ranks of a recreated communicator may share a root; 0 if it can have only one."""
    steps: NotRequired[StepsStatus]
    """Only from a process with the hook of `--between-steps`, after its first step."""
    refusals: NotRequired[list[str]]
    """The features of NCCL that the process uses and that can't be recreated."""
    keep: NotRequired[KeepStatus]
    """Only from a process that was started with `--keep-communicators`."""


class BriefStatuses(TypedDict):
    """What changes in the statuses of a node's processes from round to round. The rest is as in the last
    whole statuses (`brief_statuses.py`).
    """

    counts: list[int]
    """The call counts of one process after the other, each in the order of its sorted keys."""
    busy: list[int]
    """The positions of the processes that are busy."""
    steps: int
    """The sum of their steps, since a rank that trains without NCCL calls is not stuck."""
    fresh: list[tuple[str, int, str]]
    """A communicator, a root's rank in it, and that root's ncclUniqueId."""


class StepEndReport(TypedDict):
    wanted: bool
    """The node's tree was started with `--between-steps`."""
    ranks: list[RankStatus]
    obstacle: NotRequired[str]
    """Why the node does not allow it, for a fleet's job."""


class RankGroupJson(TypedDict):
    """The ranks of one tree that share a network namespace and the address over which NCCL sets up
    communicators. Their NICs are tested together before a take.
    """

    comms: list[str]
    address: str
    listeners: Mapping[str, tuple[str, int]]
    """For each NIC, the address and port at which other nodes can test that they reach these ranks."""
    token: str
    """The text that this group's test listeners send, so that a node that connects knows it has reached the
    right ranks.
    """


class QuiesceReport(TypedDict, total=False):
    """A node's report to the coordinator in one round of choosing NICs or searching for a quiesce point."""

    statuses: list[RankStatus]
    brief: BriefStatuses
    """In place of `statuses`, if nothing else has changed."""
    sites: list[RankGroupJson]
    """The node's ranks, grouped by network namespace and NCCL bootstrap address, with listeners for testing
    their NICs. Only in the first report.
    """
    reached: list[list[str]]
    """The result of the NIC test (step `probe`): for each of the node's groups of ranks, the NICs over which
    it has reached the group that it was told to connect to.
    """
    seeking: StepEndReport
    """In the rounds that search for the end of a step. They follow the choice of NICs."""


ProbeTargets = dict[str, tuple[str, int, str]]
"""For each NIC to test, the address and port of the listener to connect to, and the text with which that must
identify itself.
"""


class ProbeReply(TypedDict):
    step: Literal["probe"]
    values: list[ProbeTargets]
    """For each of the node's groups of ranks, the listeners to connect to in order to test its NICs."""


class BindReply(TypedDict):
    step: Literal["bind"]
    values: list[str]
    """For each of the node's groups of ranks, the NIC over which it is to recreate its NCCL communicators."""
    avoided: NotRequired[list[str]]
    """A line for each failed test connection between nodes that made the coordinator choose another NIC for
    NCCL. Only one node gets this list, so that the user is warned once.
    """


RankStep = Literal["target", "retry", "prepare", "arm"]
"""What all nodes do next in the search for a quiesce point.

- `target`: let each rank run until it has made as many NCCL calls as the rank that is furthest ahead.
- `retry`: let the ranks make NCCL calls freely for a moment, then hold the calls back again for a new try.
- `prepare`: have the roots of each NCCL communicator make the ncclUniqueIds with which it will be recreated.
- `arm`: the point is reached. Give all ranks the ncclUniqueIds with which they can recreate their
  communicators; or tell them to keep their communicators.
"""


class RankReply(TypedDict):
    step: RankStep
    values: Sequence[Mapping[str, int | str]]
    """For each of the node's processes, its arguments for the next step towards the quiesce point: the NCCL
    call counts to reach, or the ids of its new communicators.
    """
    ids: NotRequired[dict[str, int | str]]
    """With an `arm` that recreates communicators: the arguments that are left empty in `values`."""
    not_kept: NotRequired[list[str]]
    """With `arm`: why the communicators are destroyed although the job has asked to keep them. Only one node
    gets this list, so that the user is warned once.
    """


class FailureReply(TypedDict):
    step: Literal["refuse", "fail"]
    """`refuse` ends the choice of NICs, or says that the communicators can neither be kept nor destroyed.
    `fail` ends the search for the point.
    """
    why: list[str]


class StepEndOrders(TypedDict):
    step: Literal["seek"]
    values: Sequence[Mapping[str, int]]
    """For each process, `{}` to stop at the next end of a training step, or `{"pass": N}` to go on from the
    end of step N and stop at the next.
    """


class StepEndOutcome(TypedDict):
    step: Literal["sought"]
    why: list[str]
    """Why the job is paused in mid-step after all; empty if all ranks stand at the end of a step."""


QuiesceReply = ProbeReply | BindReply | StepEndOrders | StepEndOutcome | RankReply | FailureReply
