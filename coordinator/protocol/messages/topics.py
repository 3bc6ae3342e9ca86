"""The kinds of question (topics) that the coordinator can put to an agent by the gRPC method `Ask`, each with
the types of its question and its answer.

Each section below declares the types of one subject, and ends with the topics that pair them.

To add one, declare it here as `Topic[Question, Answer](name)`, and give it a row in
coordinator/node/topics.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, NotRequired, TypedDict, TypeVar

from cw_snapshot.coordinator.host.caller_context import RequesterJson
from cw_snapshot.coordinator.protocol.messages.caches import CacheLocationsJson, CachePinJson
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.records import FindingJson, LeaseJson, LeaseStateJson

if TYPE_CHECKING:
    from cw_snapshot.coordinator.config.settings import Settings

QuestionT = TypeVar("QuestionT", bound=JsonObject)
AnswerT = TypeVar("AnswerT", bound=JsonObject)
TopicHandler = Callable[[str, "Settings", QuestionT], AnswerT]
"""An agent's function that answers one kind of question from the coordinator. It gets the node's name, its
settings and the question, and runs in one of the agent's threads.
"""


class Topic(str, Generic[QuestionT, AnswerT]):
    """The name of one kind of question from the coordinator to an agent, with the types of the question and
    its answer.
    """


class NoAnswer(TypedDict):
    """An agent's empty reply to a request that has nothing to return, such as starting a lease guard."""


# -- jobs ---------------------------------------------------------------------------------


class JobQuestion(TypedDict):
    job: str


class TreeQuestion(JobQuestion):
    tree: int


class SocketsAnswer(TypedDict):
    sockets: int


class RanksQuestion(TreeQuestion):
    ranks: int
    """How many processes with NCCL communicators the tree should have."""
    alone: bool
    """The job has one container, so its record is among the node's own."""
    who: NotRequired[RequesterJson]
    """The caller. The agent sets this."""


class RanksAnswer(TypedDict):
    state: Literal["up", "waiting", "lost"]
    """A tree that has ended with 0 counts as up, and one that has ended otherwise as lost."""
    evidence: list[str]


class ListenersQuestion(JobQuestion):
    tree: int | None
    """None for all processes of the node."""


class ListenersAnswer(TypedDict):
    listeners: list[str]
    """ADDRESS:PORT of each TCP listener."""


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
    """The tree's state: `running`, `ended`, or `lost` if it is gone without a record of how it ended."""
    exit_code: int | None
    started: str
    restored_from: str
    quiet_for: float | None
    """Seconds since the tree last wrote to its log."""


class TreesAnswer(TypedDict):
    trees: list[TreeStateJson]
    idle: bool
    """The node runs no job at all."""
    pods: dict[str, str]
    """By tree number, the name of its Kubernetes pod, or ""."""


class RollbackOrder(TypedDict, total=False):
    """The options of a *rollback*, in which a job's containers stay alive while their trees are ended and
    restored from a snapshot. A node stores them with each tree that is to be rolled back.
    """

    dead: list[str]
    """The silent nodes that need no further proof of death."""
    broken: list[str]
    """The nodes that answer, but were declared unfit to run the job, as with a failed GPU."""
    spares: list[str]
    """The only nodes whose spares may be used; all if empty."""
    files: str
    """Replaces the `--files` of tree 0's standby, unless empty."""
    sets_aside: bool
    """Use `--files set-aside` where the restore would rewind."""
    no_replay: str
    """Why a job with `--same-step` goes on from its snapshot, and not from the step at which it failed."""


class ContainerTreeJson(TypedDict):
    """A node's record of a tree behind a cw-standby."""

    tree: int
    incarnation: int
    """The job's incarnation, which all its trees share."""
    own_incarnation: int
    """The incarnation in the node's record. It is higher than the job's if the tree has migrated to a node
    that had already used that number.
    """
    state: str
    exit_code: int | None
    restored_from: str
    owner: str
    standby: str
    """PID-STARTTIME of its standby if that lives and has `--stay`; else empty."""
    trees: int
    """That standby's `--nnodes`."""
    order: RollbackOrder | None
    slurm_job: str
    """The Slurm job that its container runs in, or empty."""


class ContainerTreesAnswer(TypedDict):
    trees: list[ContainerTreeJson]
    waiting: list[dict[str, Any]]
    """`asdict` of each waiting `Standby` that has `--stay`."""
    migrating: bool
    """A tree here waits for the outcome of a migration."""
    unused: int
    """An incarnation number above those of all the job's records here."""
    rescuing: bool
    """A standby here is saving the surviving ranks' state for a same-step recovery, and will then end them.
    """
    stopped: list[int]
    """The trees here that `stop` has reached."""
    gpu_abilities: dict[str, dict[str, list[str]]]
    """By tree number, what a spare's verdict of `gpu-check` must have passed, with the versions of NCCL."""


class RollbackQuestion(JobQuestion):
    incarnations: list[tuple[int, int]]
    """The number and the incarnation of each tree to mark."""
    order: RollbackOrder


class RemoveQuestion(JobQuestion):
    who: NotRequired[RequesterJson]
    """The user and address of the caller that asks to remove the job's records. The agent sets this from the
    authenticated call, overwriting any value sent.
    """


class RemoveAnswer(TypedDict):
    removed: bool


class NoQuestion(TypedDict):
    """A question about the whole node, which needs no parameter."""


class RunningTreeJson(TreeQuestion):
    incarnation: int
    findings: str
    """As in the agent's `JobFacts`."""


class RunningTreesAnswer(TypedDict):
    trees: list[RunningTreeJson]


class IncarnationJson(TypedDict):
    """The start and the end of a tree's incarnation, or of a whole job's. Repositories store it too."""

    tree: int
    owner: str
    started: str
    first_started: str
    """When its run began from the top; empty if that is unknown. Both times are in UTC and ISO 8601."""
    end: Literal["", "finished", "signalled", "failed"]
    """Empty unless it is known to have ended. `signalled` is an exit with 0 after a request to end."""


class IncarnationsAnswer(TypedDict):
    incarnations: list[IncarnationJson]


INCARNATIONS = Topic[JobQuestion, IncarnationsAnswer]("incarnations")
SOCKETS = Topic[TreeQuestion, SocketsAnswer]("sockets")
RANKS = Topic[RanksQuestion, RanksAnswer]("ranks")
LISTENERS = Topic[ListenersQuestion, ListenersAnswer]("listeners")
START = Topic[StartQuestion, StartAnswer]("start")
TREES = Topic[JobQuestion, TreesAnswer]("trees")
RUNNING_TREES = Topic[NoQuestion, RunningTreesAnswer]("running-trees")
CONTAINERS = Topic[JobQuestion, ContainerTreesAnswer]("containers")
RELEASE_SIGNAL = Topic[TreeQuestion, NoAnswer]("release-signal")
ROLL_BACK = Topic[RollbackQuestion, NoAnswer]("roll-back")
REMOVE = Topic[RemoveQuestion, RemoveAnswer]("remove")

# -- leases -------------------------------------------------------------------------------


class GuardQuestion(TypedDict):
    lease: LeaseJson
    new: bool
    """The tree that is to get a lease guard has just been started, so it is no error if it has
    ended already.
    """
    tree: int
    for_standby: NotRequired[bool]
    """The container itself has asked for the lease. No policy gives it a lease that could kill it."""


class LeaseChange(TypedDict, total=False):
    """A change that the coordinator asks a witness to make to its state of a job's leases. At most one is
    given; with none, the state is only read.
    """

    admit: LeaseJson
    gone: list[str]
    """Sent with a new lease (`admit`): the guards of earlier leases whose trees are known to have ended, so
    that the witness need not wait for them to run out.
    """
    fence: int
    """Stop renewing the job's leases whose serial number is this or lower."""
    withdraw: int
    """The serial number of a lease that the witness is to forget, because the operation that obtained it has
    failed.
    """
    void: int
    """If present: the job begins a new incarnation without a lease, so its earlier leases no longer prove
    that it is dead. Ignored if the witness has a lease with a higher serial number, unless this is
    `ANY_LEASE`; older witnesses don't compare.
    """


ANY_LEASE = 1
"""As the value of `LeaseChange.void`: it applies whatever serial number the witness's newest lease has."""


class LeaseQuestion(JobQuestion, LeaseChange):
    pass


class LeaseAnswer(TypedDict):
    book: LeaseStateJson
    """What the witness knows of the job's leases, after any requested change."""
    silence: dict[str, float]
    """For each lease guard, the seconds since this witness last renewed its lease, or since the witness
    started if that is shorter.
    """
    ages: list[float]
    """Seconds since the witness learned of each of the job's leases, oldest lease first."""


class RenewalsQuestion(TypedDict):
    jobs: list[str]


class RenewalsJson(TypedDict):
    """A witness's newest lease of a job, without its key."""

    incarnation: int
    started: str
    witnesses: list[str]
    silence: dict[str, float]
    """By tree number, the seconds since the witness last renewed the tree's lease. A tree is missing if the
    witness has not done so since its agent started.
    """


class RenewalsAnswer(TypedDict):
    jobs: dict[str, RenewalsJson]
    """By job id. A job of which the witness has no lease is missing."""


GUARD = Topic[GuardQuestion, NoAnswer]("guard")
LEASE = Topic[LeaseQuestion, LeaseAnswer]("lease")
RENEWALS = Topic[RenewalsQuestion, RenewalsAnswer]("lease-renewals")

# -- the cache ----------------------------------------------------------------------------
# An agent's cache has one *entry* (on the wire, a `shelf`) for each take. A *pin* describes the entry's
# snapshot, and protects the entry from eviction. It names the data by *shares*: a share is one tree's
# manifest and packs. All questions use one topic, and `step` tells them apart. See docs/internals/cache.md.


class CacheLook(TypedDict):
    """Asks an agent to list the takes in its cache: those of one job, or of all jobs."""

    step: Literal["look"]
    job: str | None


class CacheEntryQuestion(JobQuestion):
    shelf: str
    """The name of the entry in the agent's cache that this request is about. Each entry holds the data of one
    take.
    """


class CacheFill(CacheEntryQuestion):
    step: Literal["fill"]
    store: str
    where: CacheLocationsJson
    """The repository objects to fetch into the node's cache, and which nodes have them."""


class CachePinning(CacheEntryQuestion):
    step: Literal["pin"]
    pin: CachePinJson
    partner: bool
    """The node runs no tree of the job, and only keeps the second copy of another node's cached data."""
    upload_to: NotRequired[str]
    """For a save: the repository's URL. The agent then uploads the entry, and keeps it until that is done."""
    incarnation: int
    """The incarnation that was taken."""


class CacheChanges(TypedDict, total=False):
    """The names of a job's snapshots in a node's cache, in three lists: to remove, to mark as durable, and to
    mark as `superseded`, which means that a newer snapshot is durable and they may be evicted.
    """

    remove: list[str]
    durable: list[str]
    superseded: list[str]


class CacheSettle(JobQuestion, CacheChanges):
    step: Literal["settle"]


class CacheEntryJson(TypedDict):
    name: str
    pin: Any
    """The description of the cached snapshot, for `CachePin.from_json`; None unless the entry is complete and
    protected from eviction.
    """
    flags: list[str]
    busy: bool
    objects: dict[str, int]
    """The size in bytes of each repository object, by name; empty unless the entry is pinned by index."""
    complete: list[str]
    """The keys of those shares in the pin of which the entry has every object."""


class CacheAnswer(TypedDict, total=False):
    """An agent's answer when asked to list its cache (`look`). It is empty for other requests to the cache,
    and from a node without one.
    """

    limit: int
    """The most bytes that the node's cache may hold."""
    port: int
    """The TCP port at which other nodes read from this cache. They authenticate with the answer's `key`."""
    key: str
    shelves: list[CacheEntryJson]
    keeps_saves: bool
    """Whether the agent can upload a save after its job has gone. It can't if its cache is in memory."""


CacheQuestion = CacheLook | CacheFill | CachePinning | CacheSettle
CACHE = Topic[CacheQuestion, CacheAnswer]("cache")

# -- health and slow ranks ----------------------------------------------------------------


class HealthQuestion(TypedDict):
    sensors: Sequence[str]
    """Which sensors the agent is to read: any of `nic` and `gpu`."""
    window: float
    """The length in seconds of the recent period in which the agent is to count GPU and NIC errors."""
    stay: float
    """For how many seconds after this question the agent keeps NVML open, to catch the GPUs' Xid errors for
    the next question.
    """
    xid_window: NotRequired[float]
    """The seconds after which an Xid is left out, in place of an hour."""


class NicHealthJson(TypedDict):
    name: str
    flaps: int
    errors: int
    """Within the question's `window`, as is `flaps`, the number of carrier losses."""
    down_for: float | None


class GpuHealthJson(TypedDict, total=False):
    """What NVML reports of one GPU. Older GPUs and drivers support only some fields."""

    index: int
    lost: bool
    remap_pending: bool
    remap_failed: bool
    ecc_errors: int
    """The corrected ones within the question's `window`."""
    temperature: int
    """The lowest of the last three readings, in °C, so that a brief peak does not count."""
    no_temperature: bool
    slowdown: int
    """The temperature at which the GPU throttles itself; 0 if unknown."""
    action: int
    """The remedy that the driver asks for, as nvmlDeviceGpuRecoveryAction_t."""
    xids: list[int]
    """The driver's error codes of the last hour."""


class HealthAnswer(TypedDict):
    """A node's GPU and NIC sensor readings. Durations are in seconds."""

    problems: list[str]
    complete: NotRequired[bool]
    """False if a sensor could not be read; otherwise missing."""
    nics: NotRequired[list[NicHealthJson]]
    """Missing unless the NICs were asked for and read, as is `gpus`."""
    gpus: NotRequired[list[GpuHealthJson]]
    driver_silent_for: NotRequired[float]


class WaitsQuestion(TreeQuestion):
    seconds: float
    """Report the ranks' waits in NCCL over so many past seconds."""


class CollectiveMarkJson(TypedDict):
    before: int
    """The number of the collective before which the two times were noted."""
    at_us: int
    inside_us: int


class CommunicatorWaits(TypedDict):
    id: str
    ranks: int
    rank: int
    sent_to_itself: NotRequired[bool]
    marks: list[CollectiveMarkJson]
    """The finest series that covers the question's period."""


class LaneWaits(TypedDict):
    """A lane has waited for `waited_us` within `span_us`. `rate` and `chunk_us` are medians."""

    id: str
    """The same at both ends."""
    role: str
    nic: str
    samples: int
    span_us: int
    waited_us: int
    rate: int
    chunk_us: int


class PluginWaits(TypedDict, total=False):
    """How long one process has waited in NCCL, as our profiler and net plugins report it."""

    communicators: list[CommunicatorWaits]
    lanes: list[LaneWaits]


class ProcessWaits(PluginWaits):
    pid: int
    rank: int | None


class WaitsAnswer(TypedDict, total=False):
    """How long a tree's processes have waited in NCCL. It holds either `processes`, or in `silent` the reason
    why one of them gave no reply.
    """

    processes: list[ProcessWaits]
    silent: str


HEALTH = Topic[HealthQuestion, HealthAnswer]("health")
WAITS = Topic[WaitsQuestion, WaitsAnswer]("waits")

# -- NICs that are out of use -------------------------------------------------------------


class NicUseQuestion(TypedDict):
    nic: str
    disable: bool | None
    """False enables the NIC, and None changes nothing."""
    who: NotRequired[RequesterJson]
    """The caller. The agent sets this."""


class NicUserJson(TypedDict):
    """A process that still uses a disabled NIC, or may."""

    job: str | None
    pid: int
    cause: Literal["no-other-path", "silent", "unaware", "other-rdma", "other-tcp"]
    count: int
    """Its connections on the NIC, where they can be counted."""


class NicUseAnswer(TypedDict):
    names: list[str]
    """The NIC's names: an RDMA port and its interfaces go together."""
    users: list[NicUserJson]
    disabled: list[str]
    """The names of all disabled NICs of the node."""


NIC_USE = Topic[NicUseQuestion, NicUseAnswer]("nic-use")

# -- tests of the network -----------------------------------------------------------------


class FlowEchoQuestion(TypedDict):
    own: Sequence[Any]
    """The IP address and port of the agent's end of a test connection, which is opened without a SYN."""
    peer: Sequence[Any]
    """The IP address and port of the caller's end of a test connection, which is opened without a SYN."""
    seconds: float
    """The agent closes its end of the test connection after so many seconds without data."""


class FlowEchoAnswer(TypedDict):
    problem: str
    """Why the agent could not open its end of the test connection; empty if it could."""


class LinkTestQuestion(TypedDict):
    key: str
    """The random key of one run of `network test`. A node that connects must prove that it knows the key."""


class NicJson(TypedDict):
    name: str
    address: str
    """The NIC's IP address with its prefix length; IPv4 if the NIC has such an address."""
    carrier: bool
    speed: int
    """The NIC's link speed in Mbit/s; 0 if unknown."""


class NicsAnswer(TypedDict):
    nics: list[NicJson]


class LinkListenQuestion(LinkTestQuestion):
    nics: Mapping[str, str]
    """The IP address to listen on, by NIC."""
    seconds: float
    """Close the listeners of this `network test` after so many seconds, even if the coordinator never asks
    for it.
    """
    patience: float
    """The most seconds for which test data is sent to each node that connects."""


class LinkListenAnswer(TypedDict):
    ports: dict[str, int]
    """The TCP port of the `network test` listener on each NIC. NICs on which the agent can't listen are in
    `errors` instead.
    """
    errors: dict[str, str | None]


class PathJson(TypedDict):
    """One path whose rate `network test` measures: the receiver's NIC and address, and the sender's address
    and port.
    """

    nic: str
    address: str
    peer: str
    port: int


class LinkMeasureQuestion(LinkTestQuestion):
    paths: list[PathJson]
    seconds: float
    """For how many seconds to receive test data on each path."""
    patience: float
    """The time limit in seconds for measuring a path, including the time to connect."""


class PathResultJson(TypedDict):
    rate: float
    """The rate measured on one network path, in bytes per second; 0 after an error."""
    error: str


class LinkMeasureAnswer(TypedDict):
    results: list[PathResultJson]
    """The measured rate or the error of each network path, in the order of the question's paths."""


FLOW_ECHO = Topic[FlowEchoQuestion, FlowEchoAnswer]("flow-echo")
NICS = Topic[LinkTestQuestion, NicsAnswer]("nics")
LINK_LISTEN = Topic[LinkListenQuestion, LinkListenAnswer]("link-listen")
LINK_MEASURE = Topic[LinkMeasureQuestion, LinkMeasureAnswer]("link-measure")
LINK_CLOSE = Topic[LinkTestQuestion, NoAnswer]("link-close")
