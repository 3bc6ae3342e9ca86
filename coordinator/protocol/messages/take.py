"""The results and inputs of a take's phases."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import (
    ContainerJson,
    FindingJson,
    JobRecordJson,
    ProcessIdentity,
    WriteStatsJson,
)

if TYPE_CHECKING:  # reports import this module, and should not load criu's images
    from cw_snapshot.snapshot.tcp.in_transit import DumpedConnections


class PredictionJson(TypedDict):
    """The fields of a take's `Prediction` that the coordinator reads."""

    pause_seconds: float
    durable_seconds: float
    processes: int
    threads: int
    read_bytes: int
    extra_memory_bytes: int


class TreeReportJson(TypedDict):
    """The predictions and measurements of one tree's take: a `TreeTakeReport` as JSON, which explains the
    fields. It is also the result of a dry run.
    """

    job: str
    snapshot: str
    pause_seconds: float | None
    pause_parts_seconds: dict[str, float]
    predicted: PredictionJson | None
    compared: dict[str, dict[str, float | None]]
    preflight_seconds: float
    collapse: dict[str, Any] | None
    findings: list[FindingJson]
    processes: int
    without_shadow: list[str]
    extra_memory_bytes: int
    criu: dict[str, Any] | None
    pages: WriteStatsJson
    store_seconds: float
    durable_seconds: float
    stopped_job: bool


class PreflightResult(TypedDict):
    """What a node has found out about its tree before the pause."""

    container: NotRequired[ContainerJson]
    owner: NotRequired[str]
    """The container's owner."""
    predicted: PredictionJson
    findings: list[FindingJson]
    processes: int
    record: JobRecordJson | None
    """The tree's record in its node's state directory; None for a tree that cw-snapshot did not start."""
    original: ProcessIdentity
    """The tree's root process. A restore checks whether it still lives."""


class ShadowInput(TypedDict, total=False):
    """Sent with the phase SHADOW to a tree that may be connected to a TCP socket that criu could not dump,
    since no descriptor holds it (not yet accepted, or closed).
    """

    unheld: list[Any]
    """TCP connection ends that criu could not dump, since no descriptor holds them, and whose other end this
    tree may hold; each is an `InTransitEnd` as a list.
    """


class ShadowResult(TypedDict):
    without_shadow: list[str]
    """Describes the processes whose pages had to be copied in the pause."""


class PauseEndResult(TypedDict, total=False):
    """What a node reports when its tree's pause ends. Up to three phases return one: GO, and with GPUs
    RELEASE and UP. The last one counts.
    """

    times: dict[str, float]
    """Seconds after the tree's stop at which it reached each point of the pause; the key `went` is the end of
    the pause.
    """
    notes: list[str]


class StoredPages(TypedDict):
    """What a node has stored of its tree."""

    uncached: NotRequired[str]
    """Why some of the data could not be put into the node's cache."""
    manifest: str
    """The digest of the tree's manifest, which has `size` bytes."""
    size: int
    index: str | None
    """The digest of the index of the packs that this tree has added, if any."""
    stats: WriteStatsJson
    extra_memory_bytes: int
    seconds: float


class PagesResult(StoredPages):
    findings: NotRequired[list[FindingJson]]
    """The findings that were made after the pause."""


class TakenTree(PreflightResult, StoredPages):
    """All that one tree's node has reported, with the findings of all phases."""


PLAN: PhaseKey[TreeReportJson] = PhaseKey(Phase.PLAN)
"""The phase PLAN of a take's dry run, with the type of its result. In a real take with GPUs, that phase has
no result.
"""
OPEN: PhaseKey[PreflightResult] = PhaseKey(Phase.OPEN)
SKELETON: PhaseKey[DumpedConnections] = PhaseKey(Phase.SKELETON)
SHADOW: PhaseKey[ShadowResult] = PhaseKey(Phase.SHADOW)
GO: PhaseKey[PauseEndResult] = PhaseKey(Phase.GO)
RELEASE: PhaseKey[PauseEndResult] = PhaseKey(Phase.RELEASE)
UP: PhaseKey[PauseEndResult] = PhaseKey(Phase.UP)
PAGES: PhaseKey[PagesResult] = PhaseKey(Phase.PAGES)
