"""The topics of an agent's `Ask` call, each with the types of its question and its answer.

To add one, declare it here, and give it a handler in coordinator/node/topics.py. An older agent answers it
with the error `unknown-topic`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, NotRequired, TypedDict, TypeVar

from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.records import FindingJson, LeaseJson

if TYPE_CHECKING:
    from cw_snapshot.coordinator.settings import Settings

QuestionT = TypeVar("QuestionT", bound=JsonObject)
AnswerT = TypeVar("AnswerT", bound=JsonObject)
TopicHandler = Callable[[str, "Settings", QuestionT], AnswerT]
"""Gets the node's name, its settings and the question. It runs in one of the agent's threads."""


class Topic(str, Generic[QuestionT, AnswerT]):
    """A topic's name on the wire, with the types of its question and its answer."""

    def answered_by(self, handler: TopicHandler[QuestionT, AnswerT]) -> TopicHandler[Any, JsonObject]:
        """Return the handler for the agent to call with parsed JSON; mypy checks that it fits this topic."""
        return handler


class NoAnswer(TypedDict):
    """The answer to a question that only changes something."""


# -- jobs ---------------------------------------------------------------------------------


class JobQuestion(TypedDict):
    job: str


class TreeQuestion(JobQuestion):
    tree: int


class SocketsAnswer(TypedDict):
    sockets: int


class StartQuestion(JobQuestion):
    gpu: bool
    environment: dict[str, str]
    """The environment that the tree will get."""


class StartAnswer(TypedDict):
    findings: list[FindingJson]


class TreeStateJson(TypedDict):
    """A node's record of one tree."""

    tree: int
    incarnation: int
    state: str
    """`running`, `ended` or `lost`."""
    exit_code: int | None
    started: str
    restored_from: str
    quiet_for: float | None
    """Seconds since it last wrote to its log."""


class TreesAnswer(TypedDict):
    trees: list[TreeStateJson]
    idle: bool
    """The node runs no job at all."""


class RemoveQuestion(JobQuestion):
    who: NotRequired[dict[str, Any]]
    """The caller. The agent sets this itself."""


class RemoveAnswer(TypedDict):
    removed: bool


SOCKETS: Topic[TreeQuestion, SocketsAnswer] = Topic("sockets")
START: Topic[StartQuestion, StartAnswer] = Topic("start")
TREES: Topic[JobQuestion, TreesAnswer] = Topic("trees")
REMOVE: Topic[RemoveQuestion, RemoveAnswer] = Topic("remove")

# -- leases -------------------------------------------------------------------------------


class GuardQuestion(TypedDict):
    lease: LeaseJson
    new: bool
    """The tree has just been started, so it is no error if it has ended already."""
    tree: int


class LeaseChange(TypedDict, total=False):
    """At most one change to a witness's state. Without any, the question only reads."""

    admit: LeaseJson
    gone: list[str]
    """With `admit`: the guards whose trees are known to have ended."""
    fence: int
    """Stop renewing all leases up to this serial."""
    withdraw: int
    """Forget the lease with this serial."""
    void: int
    """If present: the job begins without a lease."""


class LeaseQuestion(JobQuestion, LeaseChange):
    pass


class LeaseAnswer(TypedDict):
    book: dict[str, Any]
    """The witness's `LeaseState` after the change; `lease_state_of` reads it."""
    silence: dict[str, float]
    """Seconds since each guard's last renewal."""
    ages: list[float]
    """Seconds since the witness learned of each lease in `book`."""


GUARD: Topic[GuardQuestion, NoAnswer] = Topic("guard")
LEASE: Topic[LeaseQuestion, LeaseAnswer] = Topic("lease")

# -- the cache ----------------------------------------------------------------------------


class CacheLook(TypedDict):
    """List the entries of a job, or of all jobs."""

    step: Literal["look"]
    job: str | None


class CacheEntryQuestion(JobQuestion):
    shelf: str
    """The name of a cache entry, which holds one take."""


class CachePut(CacheEntryQuestion):
    step: Literal["put"]
    name: str
    data: str
    """The object, in base64."""


class CacheFill(CacheEntryQuestion):
    step: Literal["fill"]
    store: str
    where: dict[str, Any]
    """The objects to fetch and who has them, as a `CacheLocations`."""


class CachePinning(CacheEntryQuestion):
    step: Literal["pin"]
    pin: dict[str, Any]
    """From `CachePin.to_json`."""
    names: list[str]
    """The objects that the entry must have."""
    partner: bool
    """The node runs no tree of the job, and only keeps the second copy."""


class CacheChanges(TypedDict, total=False):
    """The names of the entries to remove, and of those to flag."""

    remove: list[str]
    durable: list[str]
    superseded: list[str]


class CacheSettle(JobQuestion, CacheChanges):
    step: Literal["settle"]


class CacheEntryJson(TypedDict):
    name: str
    pin: Any
    """For `CachePin.from_json`; None if the entry has no pin."""
    flags: list[str]
    busy: bool
    objects: dict[str, int]
    """Sizes in bytes, by name."""


class CacheAnswer(TypedDict, total=False):
    """The answer to `look`. It is empty for the other steps, and from a node without a cache."""

    limit: int
    """The size of the cache in bytes."""
    port: int
    """Other nodes read from the cache at this TCP port, with `key`."""
    key: str
    shelves: list[CacheEntryJson]


CacheQuestion = CacheLook | CachePut | CacheFill | CachePinning | CacheSettle
CACHE: Topic[CacheQuestion, CacheAnswer] = Topic("cache")

# -- health and slow ranks ----------------------------------------------------------------


class HealthQuestion(TypedDict):
    sensors: Sequence[str]
    """Any of `nic` and `gpu`."""
    window: float
    """Count errors over so many past seconds."""
    stay: float
    """Keep listening for the GPUs' Xid errors for so many seconds."""


class NicHealthJson(TypedDict):
    name: str
    flaps: int
    errors: int
    down_for: float | None


class GpuHealthJson(TypedDict, total=False):
    """What NVML reports of one GPU. Older GPUs and drivers support only some fields."""

    index: int
    lost: bool
    remap_pending: bool
    remap_failed: bool
    ecc_errors: int
    temperature: int
    no_temperature: bool
    slowdown: int
    action: int
    xids: list[int]


class HealthAnswer(TypedDict, total=False):
    """Policies validate this as `SensorReadings`, which explains the fields."""

    problems: list[str]
    complete: bool
    nics: list[NicHealthJson]
    gpus: list[GpuHealthJson]
    driver_silent_for: float


class WaitsQuestion(TreeQuestion):
    seconds: float
    """How far to look back."""


class CollectiveMarkJson(TypedDict):
    before: int
    at_us: int
    inside_us: int


class CommunicatorWaits(TypedDict):
    id: str
    ranks: int
    rank: int
    sent_to_itself: NotRequired[bool]
    marks: list[CollectiveMarkJson]


class LaneWaits(TypedDict):
    id: str
    role: str
    nic: str
    samples: int
    span_us: int
    waited_us: int
    rate: int
    chunk_us: int


class PluginWaits(TypedDict, total=False):
    """The replies of a process's profiler and net plugin; docs/internals/stragglers.md has their fields."""

    communicators: list[CommunicatorWaits]
    lanes: list[LaneWaits]


class ProcessWaits(PluginWaits):
    pid: int
    rank: int | None


class WaitsAnswer(TypedDict, total=False):
    """Holds either `processes`, or in `silent` the reason why one of them gave no reply."""

    processes: list[ProcessWaits]
    silent: str


HEALTH: Topic[HealthQuestion, HealthAnswer] = Topic("health")
WAITS: Topic[WaitsQuestion, WaitsAnswer] = Topic("waits")

# -- tests of the network -----------------------------------------------------------------


class FlowEchoQuestion(TypedDict):
    own: Sequence[Any]
    """IP address and port of the agent's end."""
    peer: Sequence[Any]
    """IP address and port of the caller's end."""
    seconds: float
    """The agent closes its end after this much silence."""


class FlowEchoAnswer(TypedDict):
    problem: str
    """Why the agent could not open its end; empty if it could."""


class LinkTestQuestion(TypedDict):
    key: str
    """The random key of this test, which its connections must prove that they know."""


class NicJson(TypedDict):
    name: str
    address: str
    """With its prefix length; IPv4 if the NIC has such an address."""
    carrier: bool
    speed: int
    """Mbit/s; 0 if unknown."""


class NicsAnswer(TypedDict):
    nics: list[NicJson]


class LinkListenQuestion(LinkTestQuestion):
    nics: Mapping[str, str]
    """The IP address to listen on, by NIC."""
    seconds: float
    """Stop listening after this time, even without `link-close`."""
    patience: float
    """Seconds for which each peer is served."""


class LinkListenAnswer(TypedDict):
    ports: dict[str, int]
    """By NIC. The NICs that can't listen are in `errors`."""
    errors: dict[str, str | None]


class PathJson(TypedDict):
    """The receiver's NIC and address, and the sender's address and port."""

    nic: str
    address: str
    peer: str
    port: int


class LinkMeasureQuestion(LinkTestQuestion):
    paths: list[PathJson]
    seconds: float
    """How long to receive."""
    patience: float
    """Seconds for everything, including the connecting."""


class PathResultJson(TypedDict):
    rate: float
    """Bytes per second; 0 with an error."""
    error: str


class LinkMeasureAnswer(TypedDict):
    results: list[PathResultJson]
    """In the order of the paths."""


FLOW_ECHO: Topic[FlowEchoQuestion, FlowEchoAnswer] = Topic("flow-echo")
NICS: Topic[LinkTestQuestion, NicsAnswer] = Topic("nics")
LINK_LISTEN: Topic[LinkListenQuestion, LinkListenAnswer] = Topic("link-listen")
LINK_MEASURE: Topic[LinkMeasureQuestion, LinkMeasureAnswer] = Topic("link-measure")
LINK_CLOSE: Topic[LinkTestQuestion, NoAnswer] = Topic("link-close")
