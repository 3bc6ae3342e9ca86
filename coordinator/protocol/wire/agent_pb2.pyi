from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DescribeRequest(_message.Message):
    __slots__ = ("job", "epoch")
    JOB_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    job: str
    epoch: int
    def __init__(self, job: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class NodeFacts(_message.Message):
    __slots__ = ("version", "node", "boot_id", "interfaces", "newest_epoch", "running_trees", "restores", "running_jobs", "standbys", "cache", "fence", "commit")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    BOOT_ID_FIELD_NUMBER: _ClassVar[int]
    INTERFACES_FIELD_NUMBER: _ClassVar[int]
    NEWEST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    RUNNING_TREES_FIELD_NUMBER: _ClassVar[int]
    RESTORES_FIELD_NUMBER: _ClassVar[int]
    RUNNING_JOBS_FIELD_NUMBER: _ClassVar[int]
    STANDBYS_FIELD_NUMBER: _ClassVar[int]
    CACHE_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    version: str
    node: str
    boot_id: str
    interfaces: _containers.RepeatedCompositeFieldContainer[Interface]
    newest_epoch: int
    running_trees: _containers.RepeatedScalarFieldContainer[int]
    restores: _containers.RepeatedScalarFieldContainer[str]
    running_jobs: _containers.RepeatedScalarFieldContainer[str]
    standbys: _containers.RepeatedScalarFieldContainer[str]
    cache: bool
    fence: int
    commit: str
    def __init__(self, version: _Optional[str] = ..., node: _Optional[str] = ..., boot_id: _Optional[str] = ..., interfaces: _Optional[_Iterable[_Union[Interface, _Mapping]]] = ..., newest_epoch: _Optional[int] = ..., running_trees: _Optional[_Iterable[int]] = ..., restores: _Optional[_Iterable[str]] = ..., running_jobs: _Optional[_Iterable[str]] = ..., standbys: _Optional[_Iterable[str]] = ..., cache: bool = ..., fence: _Optional[int] = ..., commit: _Optional[str] = ...) -> None: ...

class Interface(_message.Message):
    __slots__ = ("name", "addresses")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    name: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ...) -> None: ...

class StartRequest(_message.Message):
    __slots__ = ("job", "command", "environment", "folder", "user", "labels", "allow_io_uring", "incarnation", "nproc_per_node", "node_rank", "nnodes", "inherited", "epoch")
    class EnvironmentEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    JOB_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    ENVIRONMENT_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_IO_URING_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    NPROC_PER_NODE_FIELD_NUMBER: _ClassVar[int]
    NODE_RANK_FIELD_NUMBER: _ClassVar[int]
    NNODES_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    job: str
    command: _containers.RepeatedScalarFieldContainer[str]
    environment: _containers.ScalarMap[str, str]
    folder: str
    user: str
    labels: _containers.ScalarMap[str, str]
    allow_io_uring: bool
    incarnation: int
    nproc_per_node: int
    node_rank: int
    nnodes: int
    inherited: str
    epoch: int
    def __init__(self, job: _Optional[str] = ..., command: _Optional[_Iterable[str]] = ..., environment: _Optional[_Mapping[str, str]] = ..., folder: _Optional[str] = ..., user: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., allow_io_uring: bool = ..., incarnation: _Optional[int] = ..., nproc_per_node: _Optional[int] = ..., node_rank: _Optional[int] = ..., nnodes: _Optional[int] = ..., inherited: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class JobQuery(_message.Message):
    __slots__ = ("job", "tree")
    JOB_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    job: str
    tree: int
    def __init__(self, job: _Optional[str] = ..., tree: _Optional[int] = ...) -> None: ...

class JobFacts(_message.Message):
    __slots__ = ("state", "incarnation", "pid", "exit_code", "signal", "log", "findings")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[JobFacts.State]
        RUNNING: _ClassVar[JobFacts.State]
        ENDED: _ClassVar[JobFacts.State]
        LOST: _ClassVar[JobFacts.State]
    UNKNOWN: JobFacts.State
    RUNNING: JobFacts.State
    ENDED: JobFacts.State
    LOST: JobFacts.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    EXIT_CODE_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_FIELD_NUMBER: _ClassVar[int]
    LOG_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    state: JobFacts.State
    incarnation: int
    pid: int
    exit_code: int
    signal: int
    log: str
    findings: str
    def __init__(self, state: _Optional[_Union[JobFacts.State, str]] = ..., incarnation: _Optional[int] = ..., pid: _Optional[int] = ..., exit_code: _Optional[int] = ..., signal: _Optional[int] = ..., log: _Optional[str] = ..., findings: _Optional[str] = ...) -> None: ...

class LogQuery(_message.Message):
    __slots__ = ("job", "tree", "offset", "tail_lines")
    JOB_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TAIL_LINES_FIELD_NUMBER: _ClassVar[int]
    job: str
    tree: int
    offset: int
    tail_lines: int
    def __init__(self, job: _Optional[str] = ..., tree: _Optional[int] = ..., offset: _Optional[int] = ..., tail_lines: _Optional[int] = ...) -> None: ...

class LogBlock(_message.Message):
    __slots__ = ("data", "offset", "ended", "path")
    DATA_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    offset: int
    ended: bool
    path: str
    def __init__(self, data: _Optional[bytes] = ..., offset: _Optional[int] = ..., ended: bool = ..., path: _Optional[str] = ...) -> None: ...

class LinkFacts(_message.Message):
    __slots__ = ("processes",)
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    processes: str
    def __init__(self, processes: _Optional[str] = ...) -> None: ...

class EndRequest(_message.Message):
    __slots__ = ("job", "grace_seconds", "tree", "incarnation", "epoch", "exact", "stops_job")
    JOB_FIELD_NUMBER: _ClassVar[int]
    GRACE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    EXACT_FIELD_NUMBER: _ClassVar[int]
    STOPS_JOB_FIELD_NUMBER: _ClassVar[int]
    job: str
    grace_seconds: float
    tree: int
    incarnation: int
    epoch: int
    exact: bool
    stops_job: bool
    def __init__(self, job: _Optional[str] = ..., grace_seconds: _Optional[float] = ..., tree: _Optional[int] = ..., incarnation: _Optional[int] = ..., epoch: _Optional[int] = ..., exact: bool = ..., stops_job: bool = ...) -> None: ...

class SettleRequest(_message.Message):
    __slots__ = ("operation", "verdict")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    operation: str
    verdict: str
    def __init__(self, operation: _Optional[str] = ..., verdict: _Optional[str] = ...) -> None: ...

class SettleFacts(_message.Message):
    __slots__ = ("verdict", "parked")
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    PARKED_FIELD_NUMBER: _ClassVar[int]
    verdict: str
    parked: bool
    def __init__(self, verdict: _Optional[str] = ..., parked: bool = ...) -> None: ...

class StandbyAnswer(_message.Message):
    __slots__ = ("standby", "json")
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    JSON_FIELD_NUMBER: _ClassVar[int]
    standby: str
    json: str
    def __init__(self, standby: _Optional[str] = ..., json: _Optional[str] = ...) -> None: ...

class Nothing(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Question(_message.Message):
    __slots__ = ("topic", "json")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    JSON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    json: str
    def __init__(self, topic: _Optional[str] = ..., json: _Optional[str] = ...) -> None: ...

class Reply(_message.Message):
    __slots__ = ("json",)
    JSON_FIELD_NUMBER: _ClassVar[int]
    json: str
    def __init__(self, json: _Optional[str] = ...) -> None: ...

class ToNode(_message.Message):
    __slots__ = ("begin", "command", "finish", "reply", "claims_port", "others_advance")
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    REPLY_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_PORT_FIELD_NUMBER: _ClassVar[int]
    OTHERS_ADVANCE_FIELD_NUMBER: _ClassVar[int]
    begin: Begin
    command: Command
    finish: Finish
    reply: str
    claims_port: int
    others_advance: Nothing
    def __init__(self, begin: _Optional[_Union[Begin, _Mapping]] = ..., command: _Optional[_Union[Command, _Mapping]] = ..., finish: _Optional[_Union[Finish, _Mapping]] = ..., reply: _Optional[str] = ..., claims_port: _Optional[int] = ..., others_advance: _Optional[_Union[Nothing, _Mapping]] = ...) -> None: ...

class FromNode(_message.Message):
    __slots__ = ("vote", "progress", "question", "claims_port")
    VOTE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    QUESTION_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_PORT_FIELD_NUMBER: _ClassVar[int]
    vote: Vote
    progress: Progress
    question: str
    claims_port: int
    def __init__(self, vote: _Optional[_Union[Vote, _Mapping]] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., question: _Optional[str] = ..., claims_port: _Optional[int] = ...) -> None: ...

class Begin(_message.Message):
    __slots__ = ("epoch", "operation", "job", "repository", "pause_limit_seconds", "take", "restore", "move", "tree", "repository_key", "uploads")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    REPOSITORY_FIELD_NUMBER: _ClassVar[int]
    PAUSE_LIMIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TAKE_FIELD_NUMBER: _ClassVar[int]
    RESTORE_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    REPOSITORY_KEY_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    operation: str
    job: str
    repository: str
    pause_limit_seconds: float
    take: BeginTake
    restore: BeginRestore
    move: BeginMove
    tree: int
    repository_key: bytes
    uploads: int
    def __init__(self, epoch: _Optional[int] = ..., operation: _Optional[str] = ..., job: _Optional[str] = ..., repository: _Optional[str] = ..., pause_limit_seconds: _Optional[float] = ..., take: _Optional[_Union[BeginTake, _Mapping]] = ..., restore: _Optional[_Union[BeginRestore, _Mapping]] = ..., move: _Optional[_Union[BeginMove, _Mapping]] = ..., tree: _Optional[int] = ..., repository_key: _Optional[bytes] = ..., uploads: _Optional[int] = ...) -> None: ...

class BeginTake(_message.Message):
    __slots__ = ("root", "stop", "force", "compression", "gpu", "plan_only", "nccl_seconds", "shelf", "carry_bytes", "gpu_custom_storage", "group", "previous", "digests_connections")
    ROOT_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    GPU_FIELD_NUMBER: _ClassVar[int]
    PLAN_ONLY_FIELD_NUMBER: _ClassVar[int]
    NCCL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SHELF_FIELD_NUMBER: _ClassVar[int]
    CARRY_BYTES_FIELD_NUMBER: _ClassVar[int]
    GPU_CUSTOM_STORAGE_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    root: int
    stop: bool
    force: bool
    compression: str
    gpu: bool
    plan_only: bool
    nccl_seconds: float
    shelf: str
    carry_bytes: int
    gpu_custom_storage: bool
    group: Group
    previous: str
    digests_connections: bool
    def __init__(self, root: _Optional[int] = ..., stop: bool = ..., force: bool = ..., compression: _Optional[str] = ..., gpu: bool = ..., plan_only: bool = ..., nccl_seconds: _Optional[float] = ..., shelf: _Optional[str] = ..., carry_bytes: _Optional[int] = ..., gpu_custom_storage: bool = ..., group: _Optional[_Union[Group, _Mapping]] = ..., previous: _Optional[str] = ..., digests_connections: bool = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("trees", "host", "key")
    TREES_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    trees: _containers.RepeatedScalarFieldContainer[int]
    host: str
    key: bytes
    def __init__(self, trees: _Optional[_Iterable[int]] = ..., host: _Optional[str] = ..., key: _Optional[bytes] = ...) -> None: ...

class BeginRestore(_message.Message):
    __slots__ = ("manifest", "manifest_size", "snapshot", "incarnation", "record", "own_addresses", "files", "redirect_to", "plan_only", "trust", "into", "whereabouts", "locations", "job_addresses")
    class OwnAddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_SIZE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    OWN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    REDIRECT_TO_FIELD_NUMBER: _ClassVar[int]
    PLAN_ONLY_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    INTO_FIELD_NUMBER: _ClassVar[int]
    WHEREABOUTS_FIELD_NUMBER: _ClassVar[int]
    LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    JOB_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    manifest: str
    manifest_size: int
    snapshot: str
    incarnation: int
    record: str
    own_addresses: _containers.ScalarMap[str, str]
    files: str
    redirect_to: str
    plan_only: bool
    trust: bool
    into: Placeholder
    whereabouts: str
    locations: _containers.RepeatedScalarFieldContainer[str]
    job_addresses: bytes
    def __init__(self, manifest: _Optional[str] = ..., manifest_size: _Optional[int] = ..., snapshot: _Optional[str] = ..., incarnation: _Optional[int] = ..., record: _Optional[str] = ..., own_addresses: _Optional[_Mapping[str, str]] = ..., files: _Optional[str] = ..., redirect_to: _Optional[str] = ..., plan_only: bool = ..., trust: bool = ..., into: _Optional[_Union[Placeholder, _Mapping]] = ..., whereabouts: _Optional[str] = ..., locations: _Optional[_Iterable[str]] = ..., job_addresses: _Optional[bytes] = ...) -> None: ...

class Placeholder(_message.Message):
    __slots__ = ("pid", "starttime", "tether")
    PID_FIELD_NUMBER: _ClassVar[int]
    STARTTIME_FIELD_NUMBER: _ClassVar[int]
    TETHER_FIELD_NUMBER: _ClassVar[int]
    pid: int
    starttime: int
    tether: int
    def __init__(self, pid: _Optional[int] = ..., starttime: _Optional[int] = ..., tether: _Optional[int] = ...) -> None: ...

class BeginMove(_message.Message):
    __slots__ = ("role", "plan_only", "decider", "decider_address", "decider_key", "decides", "link_host", "link_key", "trust", "own_addresses", "peer_addresses", "endpoints", "former_addresses", "nccl_seconds", "more_link_hosts", "former_digest", "containers")
    class OwnAddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class PeerAddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class EndpointsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class FormerAddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PLAN_ONLY_FIELD_NUMBER: _ClassVar[int]
    DECIDER_FIELD_NUMBER: _ClassVar[int]
    DECIDER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DECIDER_KEY_FIELD_NUMBER: _ClassVar[int]
    DECIDES_FIELD_NUMBER: _ClassVar[int]
    LINK_HOST_FIELD_NUMBER: _ClassVar[int]
    LINK_KEY_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    OWN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    FORMER_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    NCCL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MORE_LINK_HOSTS_FIELD_NUMBER: _ClassVar[int]
    FORMER_DIGEST_FIELD_NUMBER: _ClassVar[int]
    CONTAINERS_FIELD_NUMBER: _ClassVar[int]
    role: str
    plan_only: bool
    decider: str
    decider_address: str
    decider_key: str
    decides: bool
    link_host: str
    link_key: bytes
    trust: bool
    own_addresses: _containers.ScalarMap[str, str]
    peer_addresses: _containers.ScalarMap[str, str]
    endpoints: _containers.ScalarMap[str, str]
    former_addresses: _containers.ScalarMap[str, str]
    nccl_seconds: float
    more_link_hosts: _containers.RepeatedScalarFieldContainer[str]
    former_digest: str
    containers: bool
    def __init__(self, role: _Optional[str] = ..., plan_only: bool = ..., decider: _Optional[str] = ..., decider_address: _Optional[str] = ..., decider_key: _Optional[str] = ..., decides: bool = ..., link_host: _Optional[str] = ..., link_key: _Optional[bytes] = ..., trust: bool = ..., own_addresses: _Optional[_Mapping[str, str]] = ..., peer_addresses: _Optional[_Mapping[str, str]] = ..., endpoints: _Optional[_Mapping[str, str]] = ..., former_addresses: _Optional[_Mapping[str, str]] = ..., nccl_seconds: _Optional[float] = ..., more_link_hosts: _Optional[_Iterable[str]] = ..., former_digest: _Optional[str] = ..., containers: bool = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("epoch", "phase", "json")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    JSON_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    phase: str
    json: str
    def __init__(self, epoch: _Optional[int] = ..., phase: _Optional[str] = ..., json: _Optional[str] = ...) -> None: ...

class Finish(_message.Message):
    __slots__ = ("durable",)
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    durable: bool
    def __init__(self, durable: bool = ...) -> None: ...

class Vote(_message.Message):
    __slots__ = ("epoch", "phase", "yes", "json")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    YES_FIELD_NUMBER: _ClassVar[int]
    JSON_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    phase: str
    yes: bool
    json: str
    def __init__(self, epoch: _Optional[int] = ..., phase: _Optional[str] = ..., yes: bool = ..., json: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("phase", "done_bytes", "total_bytes")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    phase: str
    done_bytes: int
    total_bytes: int
    def __init__(self, phase: _Optional[str] = ..., done_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ...) -> None: ...
