"""What the policy runner and the agents tell each other about unchanged Slurm jobs."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, NoAnswer, Topic


class SlurmRulesQuestion(TypedDict):
    text: str
    """The file for the node's plugin."""
    repository: str
    """That of the policy file, whose client the node then imports ahead; empty for the node's own."""


SLURM_RULES = Topic[SlurmRulesQuestion, NoAnswer]("slurm-rules")


class InnerWrapper(TypedDict):
    """The second wrapper of a task, in a container that the first one's command has started."""

    number: int
    """Which of the task's containers it is in, from 1."""
    outer: int
    """The pid of the first wrapper's cw-reaper."""
    command: list[str]
    """Only for rank 0."""
    folder: str
    each_variable: dict[str, str]


class WrappedTask(TypedDict):
    """A Slurm task that runs under our wrapper cw-task. `pid` and `starttime` identify the wrapper's process
    cw-reaper. `WrapperFacts` explains most other fields.
    """

    pid: int
    starttime: int
    rank: int
    size: int
    state: str
    is_saved: bool
    tether: int
    gpu: bool
    hook: NotRequired[Literal["same-step", "mirror"]]
    """Present if it has the same-step hook."""
    began: float
    has_no_second_start: bool
    """Whether its job has `--no-requeue`, and is to resume or fail; only for rank 0."""
    choice: str
    declined: list[str]
    """The features that its job has opted out of; only for rank 0."""
    command: list[str]
    """Only for rank 0."""
    folder: str
    variables: str
    """A digest of the task's environment; only for rank 0."""
    dates: str
    """Likewise, of only the variables that hold a date, which `variables` leaves out."""
    each_variable: dict[str, str]
    """Likewise, by `step_variables.digests_by_name`."""
    has_handler: NotRequired[bool]
    """Whether the task's command catches SIGTERM, or its job's own signal."""
    uses_tmp: NotRequired[bool]
    """Whether its job has files in a private /tmp of Slurm's on this node."""
    withholds_exit: bool
    sessions: NotRequired[list[int]]
    """The session ids of its processes; only for a batch script."""
    job: NotRequired[str]
    """The id under which the node has recorded it as a tree; only for rank 0."""
    gang: NotRequired[str]
    """With `job`, the name of its gang."""
    has_own_paths: NotRequired[bool]
    """Whether it is in a container that has a folder of the node at another path; only while it waits."""
    has_writable_image: NotRequired[bool]
    """Whether it is in a container into which a restore writes; only while it waits."""
    container: NotRequired[InnerWrapper]
    """Set if the task's command has started Apptainer. `pid`, `starttime` and `tether` are then those of the
    wrapper inside, and `command`, `folder` and `variables` remain those of Slurm's task.
    """


class UnwrappedTasks(TypedDict):
    """What a node would say of a step that the plugin has left alone without a reason, had it wrapped it."""

    tasks: list[WrappedTask]
    reason: str
    evidence: str
    unknown: list[str]
    """Each `UnknownFact` that the node can't find out without a wrapper."""


class StepOnNode(TypedDict):
    tasks: list[WrappedTask]
    reason: str
    """Why the step can't be protected; empty if it can."""
    evidence: str
    logs: dict[str, int]
    """The logs that get the step's output, as for `RestoreRequest.logs`. One that counts as a log only while
    it grows has its size in bytes, and the others -1.
    """
    unwrapped: NotRequired[UnwrappedTasks]


class SlurmTasksQuestion(TypedDict):
    steps: dict[str, int]
    """The uid of each step, by JOB.STEP."""


class SlurmTasksAnswer(TypedDict):
    steps: dict[str, StepOnNode]
    """The steps that have tasks on this node, by JOB.STEP."""


SLURM_TASKS = Topic[SlurmTasksQuestion, SlurmTasksAnswer]("slurm-tasks")


class LinksOnNode(TypedDict):
    """What a step's processes on one node have in common with other processes. Both ends of a link have the
    same digest.
    """

    connections: list[str]
    """A digest of each TCP connection that leaves them."""
    local: dict[str, str]
    """Likewise of their unix connections and shared memory, each with what it is."""
    ports: list[int]
    """The TCP ports on which they listen."""
    listens: bool
    """Whether they listen there or on a unix socket."""
    is_refused: bool
    """Whether one has a descriptor or mapping for which a take is sure to be refused."""
    programs: list[int]
    """For a batch script, the pids of those that are no shell, filter or the like."""


class SlurmConnectionsAnswer(TypedDict):
    steps: dict[str, LinksOnNode]
    """By JOB.STEP."""
    called_ports: list[int]
    """The server's port of each TCP connection of this node that has closed in the last minute."""


SLURM_CONNECTIONS = Topic[SlurmTasksQuestion, SlurmConnectionsAnswer]("slurm-connections")


class AdoptTasksQuestion(JobQuestion):
    """Asks a node to record running tasks as the trees of a job. May be repeated."""

    step: str
    """Their step's number, or their gang's name."""
    tasks: list[WrappedTask]
    owner: str
    labels: dict[str, str]
    incarnation: int


SLURM_ADOPT = Topic[AdoptTasksQuestion, NoAnswer]("slurm-adopt")


class ClearTasksQuestion(TypedDict):
    """Asks a node to make a gang's waiting tasks ready for their trees. May be repeated."""

    step: str
    """The gang's name."""
    tasks: list[WrappedTask]


class ClearTasksAnswer(TypedDict):
    is_clear: bool
    """Whether no process is left of the commands that they had started afresh."""


SLURM_CLEAR = Topic[ClearTasksQuestion, ClearTasksAnswer]("slurm-clear")


class DetainTasksQuestion(JobQuestion):
    """Asks a node to hide from Slurm that these trees of a job are about to be killed. May be repeated."""

    trees: list[int]


class DetainTasksAnswer(TypedDict):
    trees: list[int]
    """Those that run there as tasks of Slurm."""


SLURM_DETAIN = Topic[DetainTasksQuestion, DetainTasksAnswer]("slurm-detain")


class TellScriptQuestion(TypedDict):
    """Asks the node of a job's batch script to write a line to the job's output."""

    number: int
    uid: int
    line: str
    kills: bool
    """Whether the script is then to be killed."""


class TellScriptAnswer(TypedDict):
    has_script: bool


SLURM_TELL = Topic[TellScriptQuestion, TellScriptAnswer]("slurm-tell")


class SlurmSaveQuestion(TypedDict):
    """Asks the node of a step's rank 0 to start the save that the job's record asks for. May be repeated."""

    number: int
    step: str
    uid: int


SLURM_SAVE = Topic[SlurmSaveQuestion, NoAnswer]("slurm-save")


class NodeTakeQuestion(JobQuestion):
    """Asks the node of a job's rank 0 to run a take that the leading runner has decided on."""

    action: Literal["start", "wait", "abort"]
    """`wait` and `abort` are answered when the take has ended, or after a few seconds."""
    id: str
    """A random name for this take."""
    gpu: bool
    variables: dict[str, str]
    """The take's settings, as far as they are in `TAKE_VARIABLES`."""
    timeout_seconds: float


class NodeTakeAnswer(TypedDict):
    state: Literal["running", "ended", "unknown"]
    """`unknown` after the agent's restart."""
    code: NotRequired[int]
    printed: NotRequired[str]
    stderr_tail: NotRequired[str]
    timed_out: NotRequired[bool]


NODE_TAKE = Topic[NodeTakeQuestion, NodeTakeAnswer]("slurm-take")
TAKE_VARIABLES = frozenset(
    f"CW_SNAPSHOT_{name}"
    for name in (
        *("REPOSITORY", "MAX_PAUSE", "CARRY_SIZE", "STEP_WAIT", "NCCL_TIMEOUT", "GPU_CUSTOM_STORAGE"),
        *("COMPRESSION", "UPLOADS", "LIMIT_MEMORY", "LIBRARY_COPIES", "LOG_LEVEL", "LEADER_TERM", "VIA"),
    )
)
"""The runner's settings that apply to such a take. The node has its own paths and keys."""
