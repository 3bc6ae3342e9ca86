"""The parts of a Slurm job's record (`job_record.py`): its steps, and their saves and starts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Literal

from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveState
from cw_snapshot.coordinator.protocol.lifecycle.start import LastEnd, StartAnew
from cw_snapshot.coordinator.records.commands import CommandDigests
from cw_snapshot.storage.format.commit import Commit

INHERITED = -1
"""The attempt of a step that has last run in another job."""


def gang_name(numbers: Iterable[str]) -> str:
    """Return what stands for a step's number in a gang: its members' numbers, in the order of their trees."""
    return "&".join(numbers)


def numbers_in(name: str) -> list[str]:
    """Return the numbers in a `gang_name`, or a single step's own."""
    return name.split("&")


class RequeueCause(StrEnum):
    UNKNOWN = ""
    PREEMPTION = "preemption"
    NODE_FAILURE = "node-failure"
    SAVED = "saved"
    """We have requeued the job ourselves, after saving or harming it."""
    TIME_LIMIT = "time-limit"
    """The job was saved at its own signal before its time limit, and has answered that with the requeue."""
    OTHER = "other"
    """Most likely the job's owner has requeued it, and may want it to load new code."""

    @property
    def resumes(self) -> bool:
        return self not in (RequeueCause.UNKNOWN, RequeueCause.OTHER)


@dataclass(slots=True)
class StepWait:
    """What lies between a step's last end and its resume. Times are seconds since 1970, or 0 if unknown."""

    was_stopped: bool = False
    """Whether it has not run since the pause of its save."""
    ended_by: float = 0
    queued_at: float = 0
    """A time by which the batch script had ended too."""
    restarted_at: float = 0
    """When the batch script first started again."""


@dataclass(frozen=True, slots=True)
class StepRescue:
    """What was kept of a step's surviving ranks, for a replay (`slurm/rules/rescuing.py`)."""

    attempt: int
    name: str
    """The nodes store it in place of a snapshot's name, which only the repository could tell."""
    at: float = 0
    nodes: str = ""
    """The hostlist of those that may have its files."""
    why_not: str = ""
    """Why it allows no replay; empty if it does."""


@dataclass(slots=True)
class ProtectedStep:
    """One run of a step, from its start through all its restores. The rest of cw-snapshot sees it as a job
    with this `id`. A *gang* of steps that run at one time is one such step, too (`gangs.py`).
    """

    id: str
    step: str
    """Its number in the attempt in which it has last run, `batch`, or a `gang_name`."""
    attempt: int
    size: int
    """Its number of tasks."""
    digests: CommandDigests
    adopted: float
    """When it was first recorded, in seconds since 1970."""
    folder: str = ""
    layout: str = ""
    """With GPUs, a digest of which tasks share a node. NCCL remembers that."""
    variables: str = ""
    """A digest of its environment. It tells apart steps with one command, as in `SEED=$seed srun train`."""
    state: Literal["unfinished", "finished", "abandoned"] = "unfinished"
    absence: Literal["", "ending", "missing", "lost"] = ""
    """`missing` if it is gone from its nodes, and nobody has seen it end. It can still resume then. `lost` if
    Slurm lets its job run on, and an agent of the job has just started, as after a reboot. `ending` if its
    rank 0 has succeeded, and others may still run. It can then resume too, but gets no more takes.
    """
    has_handler: bool = True
    """Whether a task caught SIGTERM when the runner last looked."""
    uses_tmp: bool = False
    """Whether it then had files in a private /tmp of Slurm's."""
    requested_snapshot: str = ""
    """The newest good one that a person has taken, of which the runner knows nothing; for the status only."""
    forecast: str = ""
    """Why a requeue would start it from the top (`slurm/rules/forecast.py`); for the status only."""
    last_end: LastEnd = field(default_factory=LastEnd)
    """How it last lost its nodes. `missed_take` is left False: the restorer works that out."""
    end_cause: RequeueCause = RequeueCause.UNKNOWN
    ended_at: float = 0
    """When that was; 0 if it is unknown, as after a node's death."""
    would_have_restarted: bool | None = False
    """Whether Slurm would have started the job again then, without us; None if it has not told that."""
    has_handled_signal: bool = False
    """Whether it has caught the SIGTERM of a notice then, and so may have written a checkpoint."""
    given_up_in: int = 0
    """The attempt in which tasks have started from the top in its place; 0 if none have."""
    anew_cause: str = ""
    """The `OutcomeCause` of that start. Until the start, a step that has one is *ruled out*."""
    anew_why: str = ""
    """As `StartAnew.why`."""
    interrupted_restores: int = 0
    """How many attempts in a row have ended while its tasks waited for it."""
    failed_snapshot: str = ""
    """A snapshot right after whose resume it has failed, and which is not tried again."""
    is_falling_back: bool = False
    """Whether that failure was its last end."""
    dates: str = ""
    """A digest of its variables that hold a date."""
    container: int = 0
    """If its trees are the commands of Apptainer's containers: which container of each task, from 1. After a
    requeue its tasks start from the top, and that container waits for the restore.
    """
    container_digests: CommandDigests | None = None
    """Of the command in that container."""
    each_variable: str = ""
    """From `step_variables.pack`; empty once it has ended. A batch script keeps its own variables, so it has
    only those of its `container`.
    """
    script_variables: str = ""
    """From `step_variables.pack_changes`; empty if the script's first variables are unknown."""
    logs: dict[str, int] = field(default_factory=dict)
    """As `StepOnNode.logs`, when it was adopted."""
    wait: StepWait = field(default_factory=StepWait)
    has_failed: bool = False
    """Whether one of its tasks has failed by itself. If the script goes on, it counts as finished still."""
    first_snapshot: str = ""
    """With `SlurmInheritance`: the snapshot from which this job was to resume it."""
    inherited_until: float = 0
    """With `SlurmInheritance`: the snapshots up to this time are those of earlier jobs."""
    declines_recovery: bool = False
    """Whether its owner has opted out of `recover`."""
    was_moved: bool = False
    """Whether it has last lost its nodes because one was sick or drained."""
    has_hook: bool = False
    """Whether it has started with the same-step hook."""
    rescue: StepRescue | None = None
    """Its last one, until a replay has used it or can't."""
    began: float = 0
    """When its tasks have started from the top; in a gang, those of its last member."""
    members: list[ProtectedStep] = field(default_factory=list)
    """The steps of a gang. Their ids name no job, and their states count only within an attempt."""
    lead: float = 0
    """For a member: by how many seconds it has started before the last one."""
    listens: bool = False
    is_called: bool = False
    is_refused: bool = False
    """With the two before, as in `StepLinks` at the last look. Only a job with several steps gets one."""
    may_miss_peer: bool = False
    """Whether it may talk to a server that is not resumed with it, although nobody has seen that."""
    missed_member: str = ""
    """The number of a step that may talk to it, and could not join it before its save."""
    first_incarnation: int = 0
    """The snapshots of earlier incarnations have other members."""
    regrouped_at: float = 0
    """When its members have last changed; 0 if it has been resumed since."""
    is_settled: bool = True
    """Whether its nodes and its `ClusterJob` know of that change."""

    @property
    def numbers(self) -> list[str]:
        return numbers_in(self.step)

    @property
    def singles(self) -> list[ProtectedStep]:
        """The step itself, or copies of a gang's members with the gang's state."""
        return [
            replace(member, state=self.state, attempt=self.attempt, wait=self.wait) for member in self.members
        ] or [self]

    def has_id(self, job: str) -> bool:
        """Return whether this is its id, or that of a member."""
        return any(step.id == job for step in (self, *self.members))

    def leaves_out(self, commit: Commit) -> bool:
        """Return whether a snapshot under its id is of work that its owner has chosen not to go on with."""
        return commit.created.timestamp() <= self.inherited_until and commit.snapshot != self.first_snapshot

    def rule_out(self, anew: StartAnew) -> None:
        """Note that it will never resume. It is given up, with this cause, when the job next starts."""
        if self.state != "finished":
            self.state = "abandoned"
        self.anew_cause = str(anew.cause)
        self.anew_why = anew.why

    def has_container_command(self, digests: CommandDigests) -> bool:
        """Dates and times may differ, since the container's number identifies it."""
        saved = self.container_digests
        return saved is not None and saved.without_times == digests.without_times


@dataclass(slots=True)
class StepSave:
    """The save of one step, before the job loses its nodes."""

    state: SaveState
    policy: str
    reason: str
    """The `OutcomeCause` for which it is saved, such as `preemption`."""
    is_restarted: bool | None = False
    """Whether Slurm's policy is to requeue the job in that case; None until Slurm has told that."""
    awaits_hooks: bool = False
    """Whether the policy runner has yet to run the policy's `before` hooks."""
    sessions: list[int] = field(default_factory=list)
    """The session ids from which a handler may submit a successor: in the step's first task, and with
    `has_script_signal` in the batch script.
    """
    restarts_at_exit: bool = False
    """Whether Slurm requeues the job as soon as its script exits. It is known once `is_restarted` is."""
    exited_by: float = 0
    """When all its tasks were seen to have exited after their signal; 0 until then."""
    has_assumed_deadline: bool = False
    """Whether Slurm has yet to tell the grace time."""
    ended_at: float = 0
    """When it was durable or given up; 0 until then."""


@dataclass(slots=True)
class StepStartDecision:
    """The one decision that binds all tasks of a step after a requeue.

    `waiting` leads to `restoring` or `anew`. Only the restoring process leaves `restoring`. The last three
    outcomes are final. `failed` means that some trees may have run, and the others can't be restored.
    """

    outcome: Literal["waiting", "restoring", "resumed", "anew", "failed"]
    id: str = ""
    """The id of the saved step that is to be resumed, if any."""
    why: str = ""
    has_old_time: bool = False
    """Whether the saved step has another date or time in its command than the script has given now."""
    upgrade_seconds: float = 0
    """For how long nodes of another version have held up its restore. That is added to `resume_wait`."""
    trial_end: float = 0
    """Once it is resumed: until when its failure gets the job a start from the top (`OwnFailure`)."""
    has_changed_image: bool = False
    """Whether a restore may have written into its containers, in which it then must not start anew."""
    cause: str = "changed"
    """With `why`: the `OutcomeCause` for which the saved step is given up, once a task is told to start."""
    snapshot: str = ""
    """The one that was last tried."""
    resumed_at: float = 0
    falls_back: bool = False
    """Whether the job is requeued to try the snapshot before that one (`tries_older_snapshot`)."""
    has_arrived: bool = False
    """For a gang's member: whether it has passed its checks, and waits for the others."""
    gathered_at: float = 0
    """For a gang: when its last member has arrived."""
    has_ended_servers: bool = False
    """Whether members that had started afresh were killed. The script is past its wait for them by then."""

    @property
    def has_changed_attempt(self) -> bool:
        """Whether the tasks can't start from the top in this attempt any more."""
        return self.has_changed_image or self.has_ended_servers


@dataclass(frozen=True, slots=True)
class FaultVerdict:
    """Whether a step's failure is that of a node (`slurm/node/on_fault.py`)."""

    failed_at: float
    outcome: Literal["open", "requeue", "stands"] = "open"
    to_drain: dict[str, str] = field(default_factory=dict)
    """The evidence against each faulty node that Slurm still has in service."""
    has_only_drains: bool = False
    """Whether no GPU has shown a fault. A drain may be an administrator's, and the failure the job's own."""


@dataclass(frozen=True, slots=True)
class ScriptExit:
    """The end of a batch script, at which Slurm requeues its finished job (`slurm/node/finished_jobs.py`)."""

    attempt: int
    wait_status: int
    repeated_in: int = 0
    """The attempt that has ended with this status in place of running the script; 0 until then."""


@dataclass(slots=True)
class NodeSteering:
    """Keeps a saved job off the nodes that can't restore it (`slurm/rules/steering.py`)."""

    until: float = 0
    saved_in: int = -1
    """The attempt in which the work was done for which the job waits until then."""
    added: str = ""
    """The hostlist that we have added to the job's `ExcNodeList`."""
    applied_after: int = -1
    """The last attempt after which the runner has brought that list up to date."""
    full: str = ""
    """The hostlist of the nodes on which a restore of that work has found a disk full."""
    sick: str = ""
    """The hostlist of the sick nodes that the job has left. It avoids them until `sick_until`."""
    sick_until: float = 0


@dataclass(frozen=True, slots=True)
class JobMove:
    """The runner's request that a job leave its sick or drained nodes (`slurm/runner/mover.py`)."""

    asked_at: float
    targets: str
    """The hostlist of the free nodes on which it counts."""
    sick: str
    """With `sick_until`, as in `NodeSteering`."""
    sick_until: float


@dataclass(frozen=True, slots=True)
class SlurmJobIdentity:
    number: int
    name: str
    """With `origin`, as in `SqueueJob`."""
    origin: str


@dataclass(frozen=True, slots=True)
class SlurmInheritance:
    """What a job of `sbatch --snapshot-from` has taken over. Such a job resumes or fails, in each attempt."""

    request: str
    """The option's value."""
    snapshot: str
    """What that has chosen, for people."""
    first_job: SlurmJobIdentity
    """The job that has begun the work. The script runs under its number."""
    earlier: list[int]
    """The numbers of the jobs that have had the work before."""
    worked_until: float
    """A time by which all of those had ended."""
    shell_variables: str
    """Those with which this job was submitted, from `step_variables.pack`."""
