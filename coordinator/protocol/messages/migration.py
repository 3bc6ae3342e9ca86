"""The results and inputs of a migration's phases.

A *result* is what a participant reports after a phase, and an *input* what the coordinator sends it with one.
A migrating tree has two participants, its *source* and its *destination*. Every other tree has one, which is
*staying*. The `PhaseKey`s at the end tie each result to its phase. See docs/internals/migration.md.

The phases named here run in this order (`barrier.py` has all): PLAN, AHEAD (the *pre-copy*, which sends
memory while the job runs), CUT, SKELETON, REBUILD, GO, UP, COMPLETE. Only jobs with GPUs have CUT and UP.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict, final

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.containers import ContainerMigrationInfo
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import (
    FindingJson,
    JobRecordJson,
    LeaseJson,
)
from cw_snapshot.coordinator.protocol.messages.take import DumpResult
from cw_snapshot.snapshot.network.translation.route_records import RouteChanges
from cw_snapshot.snapshot.tree_metadata import LiveSocketJson


class PhaseFindings(TypedDict):
    """The findings and notes that every participant of a migration adds to its result of every phase."""

    findings: list[FindingJson]
    notes: NotRequired[list[str]]


class OutlineJson(TypedDict):
    """A migrating tree's memory size and sockets. The source reports more about what the tree needs on its
    destination, but the coordinator reads only these fields.
    """

    bytes: int
    sockets: list[LiveSocketJson]


class SourcePlanResult(TypedDict):
    """What a migration's source reports in the first phase, for the destination: the tree's record, size,
    sockets and lease, and the port from which to fetch its pages.
    """

    outline: OutlineJson
    record: JobRecordJson
    lease: LeaseJson | None
    port: int
    """The TCP port on which the source waits to send its pages."""
    ports: dict[str, int]
    """Such a port for one address of each of the source's interfaces."""
    cores: int
    processes: int
    gpu_processes: int
    gpu_bytes: int


class StayingPlanResult(TypedDict):
    lacks_former: NotRequired[bool]
    """Whether the node needs the whole table of the addresses that the job had on earlier nodes. It was sent
    only a digest of that table, which its own copy does not match.
    """


class SourceDumpResult(DumpResult):
    losses: list[str]
    """What the dump lacks of the job's state, apart from the temporary files that preflight has named."""
    sockets: list[LiveSocketJson]
    """The migrating tree's sockets when criu dumped it. Their remote addresses are those at which the peers
    really are, even if the job still knows them by addresses from before a migration or restore.
    """


class CutResult(TypedDict):
    """What a participant reports once its ranks stand at the quiesce point (phase CUT)."""

    ranks: int
    """How many processes of the tree have NCCL communicators."""
    communicators: str | None
    """Whether those are `kept` or `recreated`."""


class PauseResult(TypedDict):
    pause_seconds: float


class GpuPauseFigures(TypedDict):
    """What a source predicts about the pause of a migration with GPUs."""

    seconds: dict[str, float]
    """The parts `nccl`, `gpus` and `criu`. The coordinator adds the time on the link."""
    assumed: list[str]
    """The parts that a take would have measured, if there had been one."""


class TreeFigures(TypedDict, total=False):
    """The byte counts and times measured for one migrating tree. The keys are the same as in the report of
    `cw-snapshot migrate`.
    """

    processes: int
    # From the source, after the pre-copy:
    bytes: int
    changing_bytes: int
    """How much of the tree's memory (`bytes`) was seen to change before the pause: a forecast."""
    link_bytes_per_second: int
    gpu_bytes: int
    gpu_pause: GpuPauseFigures
    # From the source, at the end:
    ahead_bytes: int
    """The pages sent in the pre-copy."""
    changed_bytes: int
    """The pages sent in the pause."""
    ahead_pause_seconds: float
    """The short pause that starts the pre-copy."""
    wire_bytes: int
    """All that was sent, after compression."""
    # From the destination, at the end:
    adopted_bytes: int
    """The pages that the new processes got by remapping, without a copy."""
    poured_bytes: int
    """The pages that were written into the new processes."""
    to_gpus_seconds: float


PlacedTreeJson = TypedDict(
    "PlacedTreeJson", {"tree": int, "from": str, "to": str, "addresses": dict[str, str]}
)
"""A tree's old and new node, and its new address for each old one."""


class MigratedTreeJson(PlacedTreeJson, TreeFigures):
    """The nodes and measurements of one migrating tree."""


class MigrationCompleteResult(TreeFigures, total=False):
    notes: list[str]


@final
class PreCopyInput(SourcePlanResult):
    """What a migration's destination is sent when the pre-copy (phase AHEAD) begins: the source's description
    of its tree.
    """

    node: str
    """The destination's own name in the cluster."""
    paths: dict[str, str]
    """The source's further addresses from which to fetch pages. Each maps to the destination's address on
    the interface with the same name as the source's (eth1 for eth1), or to "" if there is none.
    """
    container: ContainerMigrationInfo


@final
class SourceInput(TypedDict):
    """What a source is sent with the phase REBUILD."""

    container: ContainerMigrationInfo
    resets: NotRequired[list[list[Any]]]
    """The tree's connections to processes outside the job: local address and port, remote address and port.
    """


@final
class CutInput(TypedDict):
    """What all participants of a migration with GPUs are sent with the phase CUT."""

    most_gpu_bytes: int
    """The GPU memory of the largest migrating tree. After an abort, all ranks wait for it to come back."""


@final
class RebuildInput(TypedDict):
    """Tells a migration's destinations, and the trees that stay, how to reroute the job's connections to the
    migrated trees' new addresses. It is sent with the phase REBUILD.
    """

    routes: RouteChanges
    container: NotRequired[ContainerMigrationInfo]
    unheld: list[Any]
    """TCP connection ends that criu could not dump, since no descriptor holds them (not yet accepted, or
    closed); each is an `InTransitEnd` as a list.
    """


PLAN = PhaseKey[SourcePlanResult](Phase.PLAN)
PRE_COPY = PhaseKey[TreeFigures](Phase.AHEAD)
SKELETON = PhaseKey[SourceDumpResult](Phase.SKELETON)
SOURCE_RESULTS = (PLAN, PRE_COPY, SKELETON)
"""The results that only a source returns."""

STAYING_PLAN = PhaseKey[StayingPlanResult](Phase.PLAN)
CUT = PhaseKey[CutResult](Phase.CUT)
GO = PhaseKey[PauseResult](Phase.GO)
"""The pause until the processes run again."""
UP = PhaseKey[PauseResult](Phase.UP)
"""With GPUs, the whole pause: until the NCCL communicators work again too."""
COMPLETE = PhaseKey[MigrationCompleteResult](Phase.COMPLETE)
RESULTS = (STAYING_PLAN, CUT, GO, UP, COMPLETE)


def findings_of(phase: Phase) -> PhaseKey[PhaseFindings]:
    """Return the typed key with which to read the findings and notes from the participants' results of any
    phase of a migration.
    """
    return PhaseKey(phase)
