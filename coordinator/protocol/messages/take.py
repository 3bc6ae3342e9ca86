"""The JSON types of what participants report, and what the coordinator sends them, in the phases of
a take.

A participant reports a *result* after a phase, and may be sent an *input* with one. The `PhaseKey`s at the
end tie each result to its phase; barrier.py explains the phases. docs/internals/repository.md explains the
stored objects that the results name.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict, final

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.messages.records import (
    ContainerJson,
    FindingJson,
    JobRecordJson,
    ProcessIdentity,
    WriteStatsJson,
)
from cw_snapshot.snapshot.files.changes.forecast import TreeForecast
from cw_snapshot.snapshot.network.tcp.in_transit import DumpedConnections
from cw_snapshot.snapshot.preflight.prediction.collapse_json import CollapseReportJson


class PredictionRatesJson(TypedDict, total=False):
    pause_factor: float


class PredictionJson(TypedDict):
    """The predicted pause, duration and size of one tree's take: the fields of a `Prediction` that the
    coordinator reads.
    """

    pause_seconds: float
    durable_seconds: float
    processes: int
    threads: int
    read_bytes: int
    extra_memory_bytes: int
    # Later takes correct their predictions with these. The records of earlier releases lack them.
    rates: NotRequired[PredictionRatesJson]
    gpu_bytes: NotRequired[int]
    arena_gpus: NotRequired[int]
    read_in_pause_bytes: NotRequired[int]


class TreeReportJson(TypedDict):
    """The predictions and measurements of one tree's take: a `TreeTakeReport` as JSON, which explains the
    fields. It is the result of a dry run, and operations' records store it.
    """

    job: str
    snapshot: str
    pause_seconds: float | None
    pause_parts_seconds: dict[str, float]
    predicted: PredictionJson | None
    compared: dict[str, dict[str, float | None]]
    preflight_seconds: float
    collapse: CollapseReportJson | None
    findings: list[FindingJson]
    processes: int
    without_shadow: list[str]
    extra_memory_bytes: int
    criu: dict[str, Any] | None
    """A `PluginStats`."""
    pages: WriteStatsJson
    store_seconds: float
    durable_seconds: float
    stopped_job: bool
    communicators: NotRequired[str | None]
    planned_copy: NotRequired[dict[str, Any]]
    """A `PlannedHostCopy`, in the dry run of a tree with GPU memory."""


class PreflightResult(TypedDict):
    """What a node has found out about its tree before the pause."""

    container: NotRequired[ContainerJson]
    owner: NotRequired[str]
    """The user or Kubernetes namespace that owns the tree's container; missing if the tree is in none."""
    predicted: PredictionJson
    findings: list[FindingJson]
    processes: int
    record: JobRecordJson | None
    """The tree's record in its node's state directory; None for a tree that cw-snapshot did not start."""
    original: ProcessIdentity
    """The tree's root process. A restore checks whether it still lives."""


@final
class ShadowInput(TypedDict):
    """Sent with the phase SHADOW to a tree that may be connected to a TCP socket that criu could not dump,
    since no descriptor holds it (not yet accepted, or closed).
    """

    unheld: list[Any]
    """TCP connection ends that criu could not dump, since no descriptor holds them, and whose other end this
    tree may hold; each is an `InTransitEnd` as a list.
    """


class DumpResult(DumpedConnections):
    unread_terminals: list[str]
    """The tree's terminals that held unread bytes when criu dumped it. The dump lacks those bytes."""


class ShadowResult(TypedDict):
    without_shadow: list[str]
    """Describes the processes whose pages had to be copied in the pause."""


class GpuUse(TypedDict):
    """On what an unchanged job's tree computes (`lifecycle/gpu_drivers.py`)."""

    kinds: list[str]
    """The driver with each of its GPUs' models."""
    owner: str
    checked_at: float
    """When the check began whose verdict the node has, in seconds since 1970; 0 without one."""


class PreparedResult(TypedDict):
    """What a node reports in a take with GPUs before it locks them."""

    record: JobRecordJson | None
    gpu_use: NotRequired[GpuUse]


class PauseEndResult(TypedDict, total=False):
    """The timings and notes that a node reports when its tree's pause ends. A GPU job resumes in up to three
    phases (GO, RELEASE, UP), and each may return this; later values replace earlier ones.
    """

    times: dict[str, float]
    """Maps the name of each event in the pause, such as `shadowed`, to its time in seconds since the tree was
    stopped. The key `went` is the end of the pause.
    """
    notes: list[str]
    connections: str
    """The digest of the tree's TCP connections, if it was asked for. Only in the last phase before PAGES."""


@final
class PagesInput(TypedDict):
    """Sent to all trees with the phase PAGES, if all have sent a digest of their connections."""

    unbalanced: list[int]
    """The counters that are not zero in the sum of those digests. The two ends of a connection within the job
    cancel out, so these point to connections that leave it (`snapshot/network/tcp/digests.py`).
    """


@final
class UploadInput(TypedDict):
    """Sent with the phase UPLOAD of a save that is pinned in the caches, whose agents will upload it."""

    is_left_to_agents: bool


class SocketGroup(TypedDict):
    """The sockets of one kind and state, with the ADDRESS:PORT of each one's ends."""

    kind: str
    state: str
    local: list[str]
    remote: list[str]


class TreeOutline(TypedDict):
    """What a restore's coordinator needs of a tree's metadata."""

    sockets: list[SocketGroup]
    """Its IP sockets, without the TCP connections that are known to stay within the job."""
    inner_hosts: list[str]
    """The local addresses of those connections."""
    interfaces: NotRequired[dict[str, list[str]]]
    """The addresses of the tree's container by interface, if that has a network of its own."""
    gpus: NotRequired[list[str]]
    """The UUIDs of the tree's GPUs; missing unless it was taken with GPUs."""
    nvlink_domain: NotRequired[str]


class PreviousTree(TypedDict):
    """The `ManifestRef` of a tree in the job's previous snapshot."""

    manifest: str
    size: int
    locations: str | None
    peers: list[str]
    folders: list[str] | None
    group_number: int | None
    """The number of the group of trees within which this tree was deduplicated; see `TreeHistory`."""


class PacksChecked(TypedDict):
    """What a node reports once all its data is in the store: after UPLOAD if the take has that phase, and
    otherwise after PAGES.
    """

    packs_exist: NotRequired[bool]
    """Whether the store has every pack that the tree stored or reused."""
    unmarked_after: NotRequired[float]
    """How many seconds into the take none of these packs was marked for deletion; 0 if that is not known."""


class StoredPages(PacksChecked):
    """What a node reports after storing its tree's data in a take: the digest of the manifest, byte counts,
    and the time taken.
    """

    share: NotRequired[dict[str, int]]
    """Describes the tree's part of the snapshot in the node's cache (`cache/shares.py`). Present only if the
    take goes to the cache, and empty if that has failed.
    """
    uncached: NotRequired[str]
    """Why some of the data could not be put into the node's cache."""
    manifest: str
    """The digest of the tree's manifest, which has `size` bytes."""
    size: int
    index: str | None
    """The digest of the repository object that lists the chunks in this tree's newly written packs; None if
    it wrote none.
    """
    folders: NotRequired[list[str]]
    """See `ManifestRef.folders`."""
    sample: NotRequired[str]
    """A `ChunkSample` of the chunks that the tree has offered to store for its deduplication group. The next
    take forms its groups from these samples.
    """
    outline: NotRequired[TreeOutline]
    """Only in answer to a `PagesInput`."""
    locations: str | None
    """See `ManifestRef`, also for the next field."""
    metadata: str | None
    stats: WriteStatsJson
    extra_memory_bytes: int
    seconds: float
    communicators: NotRequired[str]
    """Whether the tree's NCCL communicators were `kept` or `recreated`; missing if it has none."""


class PagesResult(StoredPages):
    findings: list[FindingJson]
    """The findings that were made after the pause, and those that waited for a `PagesInput`."""
    needs_node: NotRequired[str]
    """The evidence of a finding by which every other node would refuse the restore."""
    forecast: NotRequired[TreeForecast]
    """Missing with `--stop`."""


class TakenTree(PreflightResult, StoredPages):
    """What a node has reported about one tree in a take: the results of preflight and of storing its data,
    and the findings of both.
    """

    needs_node: NotRequired[str]


PLAN = PhaseKey[TreeReportJson](Phase.PLAN)
"""The key under which each participant's report of `take --plan` is returned and read, with that report's
type. A real take with GPUs also has a phase PLAN, whose key is `PREPARED`.
"""
PREPARED = PhaseKey[PreparedResult](Phase.PLAN)
OPEN = PhaseKey[PreflightResult](Phase.OPEN)
SKELETON = PhaseKey[DumpResult](Phase.SKELETON)
SHADOW = PhaseKey[ShadowResult](Phase.SHADOW)
GO = PhaseKey[PauseEndResult](Phase.GO)
RELEASE = PhaseKey[PauseEndResult](Phase.RELEASE)
UP = PhaseKey[PauseEndResult](Phase.UP)
PAGES = PhaseKey[PagesResult](Phase.PAGES)
UPLOAD = PhaseKey[PacksChecked](Phase.UPLOAD)
RESULTS = (PREPARED, OPEN, SKELETON, SHADOW, GO, RELEASE, UP, PAGES, UPLOAD)
"""The results of a real take, as opposed to a dry run."""
