"""The record of one unchanged Slurm job over all its attempts, and the decisions that follow from it. No I/O.

An attempt is the time from one start of the batch script to the next requeue.

Invariant: a step is resumed only if it has not finished, the last attempt is known to have ended by a
preemption, a node's failure or our own requeue, and the new step has the same command, working folder
and number of tasks.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

from cw_snapshot.coordinator.records.commands import CommandDigests, digests_of
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

CLOCK_SKEW = 60
"""By how many seconds the time of a snapshot may differ from those in a record."""


def step_digests(step: str, folder: str, command: Sequence[str], nodes: Collection[str]) -> CommandDigests:
    """Slurm keeps a batch script as it was submitted, under a path that may differ on each node."""
    return digests_of([BATCH] if step == BATCH else [folder, *command], nodes)


class RequeueCause(StrEnum):
    UNKNOWN = ""
    PREEMPTION = "preemption"
    NODE_FAILURE = "node-failure"
    SAVED = "saved"
    OTHER = "other"
    """Most likely its owner, who may want it to load new code."""

    @property
    def resumes(self) -> bool:
        return self not in (RequeueCause.UNKNOWN, RequeueCause.OTHER)


@dataclass(slots=True)
class ProtectedStep:
    """One run of a step, from its start through all its restores. To the engine it is a job."""

    id: str
    step: str
    """Its number in the attempt in which it has last run, or `batch`."""
    attempt: int
    size: int
    digests: CommandDigests
    adopted: float
    """When it was first recorded, in seconds since 1970."""
    folder: str = ""
    layout: str = ""
    """With GPUs, a digest of which tasks share a node. NCCL remembers that."""
    variables: str = ""
    """A digest. It tells apart steps with one command, as in `SEED=$seed srun train`."""
    state: Literal["unfinished", "finished", "abandoned"] = "unfinished"


@dataclass(slots=True)
class StepStartDecision:
    """The one decision that binds all tasks of a step after a requeue.

    `waiting` leads to `restoring` or `anew`. Only the restoring process leaves `restoring`. The last three
    outcomes are final. `failed` means that some trees may have run, and the others can't be restored.
    """

    outcome: Literal["waiting", "restoring", "resumed", "anew", "failed"]
    id: str = ""
    why: str = ""
    has_old_time: bool = False
    """Whether the saved step has another date or time in its command than the script has given now."""


@dataclass(slots=True)
class SlurmJobRecord:
    number: int
    uid: int
    attempt: int = 0
    started: float = 0
    nodes: str = ""
    """The attempt's hostlist."""
    labels: dict[str, str] = field(default_factory=dict)
    files: str = "rewind"
    """As `restore --files`."""
    continues: bool = False
    steps: list[ProtectedStep] = field(default_factory=list)
    # These are about the last attempt. The keys are steps.
    cause: RequeueCause = RequeueCause.UNKNOWN
    save: Literal["", "saving", "saved", "failed"] = ""
    reasons: dict[str, UnprotectedReason] = field(default_factory=dict)
    starts: dict[str, StepStartDecision] = field(default_factory=dict)
    why_anew: str = ""
    has_begun: bool = True
    """Whether the script is known to have started. After a failed prolog, Slurm requeues it before that."""
    is_over: bool = False
    """Whether the attempt has ended, and the engine's records of its steps say so."""
    ended: float = 0
    """When Slurm has confirmed the job's end."""
    version: Literal[1] = 1

    @property
    def unfinished(self) -> list[ProtectedStep]:
        return [step for step in self.steps if step.state == "unfinished"]

    @property
    def running(self) -> list[ProtectedStep]:
        return [step for step in self.unfinished if step.attempt == self.attempt]

    @property
    def resumable(self) -> list[ProtectedStep]:
        """The steps of earlier attempts that this one has not reached yet."""
        return [step for step in self.unfinished if step.attempt < self.attempt]

    @property
    def waiting_numbers(self) -> list[str]:
        """The steps that must ask before they start.

        If the script skips what is done, a saved step gets the number of the first that has finished.
        """
        saved_numbers = [step.step for step in self.resumable]
        finished_numbers = [
            step.step for step in self.steps if step.state == "finished" and step.step != BATCH
        ]
        return [*saved_numbers, *finished_numbers[:1]] if saved_numbers else []

    @property
    def protected_numbers(self) -> set[str]:
        """The steps of this attempt that are taken, or wait for their restore."""
        waiting = {number for number, start in self.starts.items() if start.outcome != "anew"}
        return waiting | {step.step for step in self.running}

    def note_cause(self, cause: RequeueCause) -> None:
        if not self.cause.resumes:
            self.cause = cause

    def begin_attempt(self, attempt: int, started: float, nodes: str, cause: RequeueCause) -> None:
        """Decide whether the steps may resume. Of the runner and the script's agent, the first does so."""
        self.note_cause(cause)
        self.why_anew = ""
        has_run = self.has_begun or self.reasons or self.running
        for step in self.unfinished if has_run and not self.cause.resumes else ():
            step.state = "abandoned"
            self.why_anew = "the job was requeued without a preemption or a node's failure"
        self.attempt = attempt
        self.started = started
        self.nodes = nodes
        self.cause = RequeueCause.UNKNOWN
        self.save = ""
        self.reasons = {}
        self.starts = {}
        self.has_begun = False
        self.is_over = False

    def match(self, number: str, size: int, digests: CommandDigests, variables: str) -> None:
        """Choose which saved step, if any, a waiting one continues."""
        if number in self.starts:
            return
        claimed_ids = {start.id for start in self.starts.values()}
        candidates = [step for step in self.resumable if step.id not in claimed_ids and step.size == size]
        # Steps in the background get their numbers in any order.
        candidates.sort(key=lambda step: step.step != number)
        matches = [step for step in candidates if step.digests.exact == digests.exact]
        # Nothing comes before step 0, so there a time in the run's name may differ.
        if number == "0" and {step.step for step in self.steps if step.step.isdecimal()} == {"0"}:
            matches += [step for step in candidates if step.digests.without_times == digests.without_times]
        matches = [step for step in matches if not self._may_be_another(step, number, variables)]
        if matches:
            has_old_time = matches[0].digests.exact != digests.exact
            self.starts[number] = StepStartDecision("waiting", matches[0].id, has_old_time=has_old_time)
        elif any(step.step == number for step in self.resumable):
            why = f"step {number} has another command, folder, environment or size than before the requeue"
            self.starts[number] = StepStartDecision("anew", why=why)
        else:
            self.starts[number] = StepStartDecision("anew")

    def _may_be_another(self, saved: ProtectedStep, number: str, variables: str) -> bool:
        """Return whether a waiting step with a saved one's command may be another step of the script."""
        steps_with_same_command = [
            step for step in self.steps if step is not saved and step.digests == saved.digests
        ]
        finished = [step for step in steps_with_same_command if step.state == "finished"]
        # The script runs its finished steps again.
        if number != saved.step and any(step.variables == variables for step in finished):
            return True
        # Variables differ for many harmless reasons, so they count only where the command says too little.
        is_repeated = bool(finished) or any(step.step != saved.step for step in steps_with_same_command)
        return is_repeated and saved.variables != variables

    def start_anew(self, number: str, why: str) -> None:
        """Decide that, unless a restore is under way or the decision is made."""
        start = self.starts.setdefault(number, StepStartDecision("waiting"))
        if start.outcome == "waiting":
            start.outcome = "anew"
            start.why = why
            self.end_step(start.id, "abandoned")

    def note_resumed(self, number: str) -> None:
        start = self.starts[number]
        start.outcome = "resumed"
        for step in (step for step in self.steps if step.id == start.id):
            step.attempt = self.attempt
            step.step = number

    def add_step(self, new: ProtectedStep) -> None:
        """Record a step that has started from the top. It replaces a saved one with its number."""
        claimed_ids = {start.id for number, start in self.starts.items() if number != new.step}
        for step in self.resumable:
            if step.step == new.step and step.id not in claimed_ids:
                step.state = "abandoned"
        self.steps.append(new)
        self.reasons.pop(new.step, None)

    def finish(self, number: str) -> None:
        """Note that a step of this attempt has succeeded. It may have, before its restorer has said so."""
        resumed_ids = [self.starts[number].id] if number in self.starts else []
        for job in [*resumed_ids, *(step.id for step in self.running if step.step == number)]:
            self.end_step(job, "finished")

    def end_step(self, job: str, state: Literal["finished", "abandoned"]) -> None:
        for step in self.unfinished:
            if step.id == job:
                step.state = state
