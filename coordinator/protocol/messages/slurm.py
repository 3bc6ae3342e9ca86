"""What the policy runner and the agents tell each other about unchanged Slurm jobs."""

from __future__ import annotations

from typing import TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, NoAnswer, Topic


class SlurmRulesQuestion(TypedDict):
    text: str
    """The file for the node's plugin."""


SLURM_RULES = Topic[SlurmRulesQuestion, NoAnswer]("slurm-rules")


class WrappedTask(TypedDict):
    """A task behind cw-task. The first two fields are about its reaper; see `WrapperFacts` for others."""

    pid: int
    starttime: int
    rank: int
    size: int
    state: str
    is_saved: bool
    tether: int
    gpu: bool
    choice: str
    command: list[str]
    """Only for rank 0."""
    folder: str
    variables: str
    """A digest, only for rank 0."""


class StepOnNode(TypedDict):
    tasks: list[WrappedTask]
    reason: str
    """Why the step can't be protected; empty if it can."""
    evidence: str


class SlurmTasksQuestion(TypedDict):
    steps: dict[str, int]
    """The uid of each step, by JOB.STEP."""


class SlurmTasksAnswer(TypedDict):
    steps: dict[str, StepOnNode]
    """Those that have tasks on this node."""


SLURM_TASKS = Topic[SlurmTasksQuestion, SlurmTasksAnswer]("slurm-tasks")


class AdoptTasksQuestion(JobQuestion):
    """Asks a node to record running tasks as the trees of a job. May be repeated."""

    tasks: list[WrappedTask]
    owner: str
    labels: dict[str, str]


SLURM_ADOPT = Topic[AdoptTasksQuestion, NoAnswer]("slurm-adopt")
