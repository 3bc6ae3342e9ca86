"""The record of one unchanged Slurm job over all its attempts, and the decisions that follow from it. No I/O.

An attempt is the time from one start of the batch script to the next requeue. A step is a Slurm job step: one
`srun`, or the batch script itself. After a requeue the script runs again from the top, and each step that it
starts either resumes a saved step from its snapshot, or starts anew.

The job is *unchanged* in that we protect it without changes to its script. A step has a *number*, which Slurm
gives it anew in each attempt, and an *id*, its cw-snapshot job id, which stays. A *saved* step is an
unfinished one of an earlier attempt. The record changes in this order:

1. `add_step` records a step that has started anew, and `finish` the success of its rank 0.
2. After a requeue, `begin_attempt` keeps the unfinished steps as saved ones, or rules them out.
3. `match_step` chooses the saved step, if any, that a starting step continues. Its tasks wait meanwhile.
4. `note_resumed` or `start_anew` records how that wait has ended. That binds only this attempt.
5. `give_up` records that tasks have started in a saved step's place. Only `starts_anew.py` calls it (P18).

Invariant: a step is resumed only if it has not finished, the last attempt is known to have ended by a
preemption, a node's failure or our own requeue, and the new step has the same command, working folder,
variables and number of tasks. A job that `must_resume` does so after any requeue, and gives up nothing.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from cw_snapshot.coordinator.protocol.lifecycle.faults import RecoverOptions
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveStage
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import (
    FAILED_AFTER_RESUME,
    LastEnd,
    StartAnew,
    why_stop_trying,
)
from cw_snapshot.coordinator.records.commands import CommandDigests, digests_of
from cw_snapshot.coordinator.records.protection_switch import WHY_STARTED_ANEW
from cw_snapshot.coordinator.records.slurm.record_parts import (
    FaultVerdict,
    JobMove,
    NodeSteering,
    ProtectedStep,
    RequeueCause,
    ScriptExit,
    SlurmInheritance,
    StepSave,
    StepStartDecision,
    StepWait,
    gang_name,
    numbers_in,
)
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH
from cw_snapshot.storage.format.commit import Commit

CLOCK_SKEW = 60
"""By how many seconds the time of a snapshot may differ from those in a record."""
_ANSWERS_WITHIN = 60
"""A job that outlives its save before the time limit by more seconds has gone on with its work."""
_LONGEST_CLUSTER_NAME = 20
_MOST_ASKING_STEPS = 100
_MOST_PROBES = 20
_STEP_ID = re.compile(r"slurm-[^.]*-([0-9]{1,10})\.(?:batch|[0-9]+)(?:-[0-9]+)?")


def id_prefix(cluster_name: str) -> str:
    """Return how the ids of a cluster's steps begin. `JOB.STEP` follows, and `-N` if that id is used."""
    return f"slurm-{re.sub('[^a-zA-Z0-9-]', '_', cluster_name)[:_LONGEST_CLUSTER_NAME]}-"


def number_in_id(job: str, prefix: str = "") -> int:
    """Return the Slurm job's number in a step's id; 0 for any other id, or one without this `id_prefix`."""
    match = _STEP_ID.fullmatch(job)
    return int(match[1]) if match and prefix in ("", job[: match.start(1)]) else 0


def step_digests(step: str, folder: str, command: Sequence[str], nodes: Collection[str]) -> CommandDigests:
    """Return the digests by which a step is recognized after a requeue.

    The batch script's command is ignored: Slurm keeps the script as it was submitted, but under a path that
    may differ on each node.
    """
    return digests_of([BATCH] if step == BATCH else [folder, *command], nodes)


def container_digests(folder: str, command: Sequence[str], nodes: Collection[str]) -> CommandDigests:
    """Return the digests by which the command in a task's container is recognized after a requeue."""
    return digests_of([folder, *command], nodes)


@dataclass(slots=True)
class SlurmJobRecord:
    """The steps of all attempts of one Slurm job, and the decisions about its last attempt."""

    number: int
    uid: int
    attempt: int = 0
    started: float = 0
    nodes: str = ""
    """The attempt's hostlist."""
    labels: dict[str, str] = field(default_factory=dict)
    other_jobs: dict[str, int] = field(default_factory=dict)
    """By their working folders, the owner's jobs without a protected step that ran when the saved steps
    ended. Slurm may have forgotten them by the time of the restore. An empty folder stands for any.
    """
    continues: bool = False
    """Whether the owner wants the job to go on past its time limit (`--snapshot=continue`)."""
    steps: list[ProtectedStep] = field(default_factory=list)
    origin: str = ""
    """As `SqueueJob.origin`; empty in a record of release c2abaf65."""
    excluded: str | None = None
    """The `ExcNodeList` with which the job has first run; None if that is unknown."""
    steering: NodeSteering = field(default_factory=NodeSteering)
    batch_flag: int = 0
    """As `SqueueJob.batch_flag`, in the last attempt; 0 if it is unknown."""
    may_be_marked: bool = False
    """Whether Slurm may still regard the job as preempted, and requeue it when it has finished."""
    script_exit: ScriptExit | None = None
    script: str = ""
    """The path of its batch script; empty if that is unknown."""
    inherited: SlurmInheritance | None = None
    resumes_or_fails: bool = False
    """Whether it has `--no-requeue`, and its policy has `resume_or_fail`."""
    recovery: RecoverOptions | None = None
    """From its policy, when it last ran."""
    fault_tries: int = 0
    """As `FailedRun.used_tries`."""
    # The following fields are about the last attempt. The keys of the dictionaries are step numbers.
    cause: RequeueCause = RequeueCause.UNKNOWN
    preempted_at: float = 0
    """When Slurm gave notice of a preemption; 0 if nobody has seen one."""
    warned_at: float = 0
    """When the job's own signal (`--signal`) has announced its time limit; 0 if that has begun no save."""
    has_script_signal: bool = False
    """Whether the notice has gone to the batch script (`--signal=B:`), which may pass it on to the steps."""
    save: Literal["", "saving", "saved", "requeued", "failed"] = ""
    """`saving` from a notice on, then `saved` if we requeue the job, or `failed` if we leave it to Slurm.
    It is `requeued` if we do that before any step runs.
    """
    saves: dict[str, StepSave] = field(default_factory=dict)
    move: JobMove | None = None
    """Set if the saves are for a move. Unless they succeed, the job then runs on."""
    failed_move: str = ""
    """Why the last move was given up."""
    signalled: list[str] = field(default_factory=list)
    """The steps of which a task has handled a SIGTERM, and then exited."""
    early_sessions: dict[str, list[int]] = field(default_factory=dict)
    """`StepSave.sessions` of the steps that have got a SIGTERM before they had a save."""
    successor: str = ""
    """The number of a job that this one has submitted after its notice, and that goes on with its work."""
    own_failure: Literal["", "starts-anew", "stands"] = ""
    """What was decided when the job failed after it was resumed (`OwnFailure`)."""
    harmed_at: float = 0
    """When a take was found to have ended a task, for which the job is requeued; 0 if none has."""
    fault_verdicts: dict[str, FaultVerdict] = field(default_factory=dict)
    reasons: dict[str, UnprotectedReason] = field(default_factory=dict)
    """Why each unprotected step is not protected."""
    joins: dict[str, str] = field(default_factory=dict)
    """For each late step that talks to a protected one, the id of that one."""
    unknown: list[str] = field(default_factory=list)
    """What its nodes could not find out about its observed steps, as `UnwrappedTasks.unknown`."""
    starts: dict[str, StepStartDecision] = field(default_factory=dict)
    why_anew: str = ""
    """Why this attempt's script starts from the top in place of saved steps; empty if it does not."""
    has_begun: bool = True
    """Whether the script is known to have started. After a failed prolog, Slurm requeues it before that."""
    is_doubtful: bool = False
    """Whether the record is from a backup or a snapshot, so that it may lack what has happened since."""
    is_held: bool = False
    """Whether a person has held the running job. Slurm overwrites that reason at its limit of requeues."""
    is_over: bool = False
    """Whether the attempt has ended, and cw-snapshot's job records of its steps say so."""
    is_refused: bool = False
    """Whether it has failed in place of a start from the top (`slurm/rules/refusals.py`)."""
    gone_at: float = 0
    """A time by which it had left all its nodes; 0 until the runner has seen that."""
    ended: float = 0
    """When Slurm has confirmed the job's end."""
    has_completed: bool = False
    """Whether it has succeeded then, with all its steps."""
    version: Literal[1] = 1

    @property
    def must_resume(self) -> bool:
        """Whether it fails wherever another job would start from the top (`slurm/rules/refusals.py`)."""
        return self.resumes_or_fails or self.inherited is not None

    @property
    def unfinished(self) -> list[ProtectedStep]:
        return [step for step in self.steps if step.state == "unfinished"]

    @property
    def left_unfinished(self) -> list[ProtectedStep]:
        """The steps whose work is not done if the job ends now."""
        unfinished = [step for step in self.unfinished if step.absence != "ending" or step.has_failed]
        # The script is adopted while it runs its lines after the last step.
        last = [step for step in self.steps if step.step != BATCH or step.state == "unfinished"][-1:]
        return unfinished + [step for step in last if step.state == "finished" and step.has_failed]

    def reopen_failed_step(self) -> None:
        """Keep the saved work of a last step that has failed, although the script has gone on for a while."""
        for step in self.left_unfinished:
            if step.state == "finished":
                step.state = "unfinished"
                step.absence = "missing"

    @property
    def occasion(self) -> str:
        """This attempt, as `CountedOutcome.occasion`. Earlier jobs have counted under inherited ids too."""
        return f"{self.number}.{self.attempt}" if self.inherited else str(self.attempt)

    @property
    def current(self) -> list[ProtectedStep]:
        """The unfinished steps that have run in this attempt, also those that are missing."""
        return [step for step in self.unfinished if step.attempt == self.attempt]

    @property
    def running(self) -> list[ProtectedStep]:
        return [step for step in self.current if not step.absence]

    @property
    def on_nodes(self) -> list[ProtectedStep]:
        """The steps that may have tasks: those that run, and those whose rank 0 has left the others."""
        return [step for step in self.current if step.absence in ("", "ending")]

    def running_step(self, number: str) -> ProtectedStep | None:
        return next((step for step in self.running if step.step == number), None)

    @property
    def resumable(self) -> list[ProtectedStep]:
        """The steps of earlier attempts that this one has not reached yet."""
        return [step for step in self.unfinished if step.attempt < self.attempt]

    @property
    def waiting_numbers(self) -> list[str]:
        """The numbers of the steps that must ask, before they start, whether they resume a saved step.

        They include that of the first finished step: if the script skips finished work, a saved step gets
        that number.
        """
        saved_numbers = [number for step in self.resumable for number in step.numbers]
        finished = [step for step in self.steps if step.state == "finished" and step.step != BATCH]
        numbers = [*saved_numbers, *(finished[0].numbers if finished else ())] if saved_numbers else []
        last = max((int(number) for number in saved_numbers if number.isdecimal()), default=0)
        # A script may probe its servers with short steps, more or less often than before.
        if any(step.members for step in self.resumable):
            numbers += map(str, range(min(last + _MOST_PROBES, _MOST_ASKING_STEPS)))
        elif self.must_resume:  # its script may have lost an earlier step that was too short to be recorded
            numbers += map(str, range(min(last, _MOST_ASKING_STEPS)))
        return list(dict.fromkeys(numbers))

    @property
    def protected_numbers(self) -> set[str]:
        """The numbers of this attempt's steps that get snapshots, or have not been told to start yet."""
        waiting = [
            name for name, start in self.starts.items() if start.outcome != "anew" or self.replaced_by(name)
        ]
        names = (*waiting, *(step.step for step in self.running))
        return {number for name in names for number in numbers_in(name)}

    @property
    def has_left_resumed_script(self) -> bool:
        """Whether the batch script was resumed in this attempt, and has started a step since."""
        start = self.starts.get(BATCH)
        if start is None or start.outcome != "resumed":
            return False
        return any(step.id == start.id and step.state == "abandoned" for step in self.steps)

    @property
    def resumed_steps(self) -> dict[str, ProtectedStep]:
        """The steps that this attempt has resumed, by their numbers, whatever has become of them.

        A restored task may fail before its restorer has recorded the success, so those in a restore count.
        """
        steps = {step.id: step for step in self.steps}
        return {
            number: steps[start.id]
            for number, start in self.starts.items()
            if start.outcome in ("restoring", "resumed") and start.id in steps
        }

    @property
    def is_recovered(self) -> bool:
        """Whether `recovery` applies. Only an adopted step shows that the owner has not opted out."""
        return bool(self.recovery and self.steps) and not any(step.declines_recovery for step in self.steps)

    @property
    def has_faulty_node(self) -> bool:
        """Whether we requeue it for a failure at which its twin would have ended."""
        return any(verdict.outcome == "requeue" for verdict in self.fault_verdicts.values())

    def judges_failure_of(self, number: str) -> bool:
        """Return whether this step's failure waits for a look at the job's nodes."""
        is_protected = any(step.step == number for step in self.current) or number in self.resumed_steps
        return is_protected and self.is_recovered and bool(self.recovery and self.recovery.failed_gpus)

    def needs_new_attempt(self, number: str) -> bool:
        """Return whether a step is to start from the top, which it can do only after another requeue."""
        start = self.starts.get(number)
        return start is not None and start.outcome == "anew" and start.has_changed_attempt

    def has_restored(self, number: str) -> bool:
        """Return whether a restore of this step has begun in this attempt, and has not been undone."""
        return number in self.starts and self.starts[number].outcome in ("restoring", "resumed", "failed")

    def start_key(self, number: str) -> str:
        """Return the key in `starts` that binds a step: its number, or the name of its gang."""
        return next((key for key in self.starts if number in numbers_in(key)), number)

    def saved_for(self, key: str) -> ProtectedStep | None:
        """Return the step or gang that an entry of `starts` is about."""
        start = self.starts.get(key)
        return next((step for step in self.steps if start and step.has_id(start.id)), None)

    def awaited(self, number: str) -> ProtectedStep | None:
        """Return the saved step or member that this step is to continue, until that is decided."""
        key = self.start_key(number)
        saved = self.saved_for(key)
        if saved is None or self.starts[key].outcome not in ("waiting", "restoring"):
            return None
        if saved.members and key != number:
            return saved.singles[numbers_in(key).index(number)]
        return next((step for step in saved.singles if step.id == self.starts[key].id), None)

    def awaited_container(self, number: str) -> ProtectedStep | None:
        """As :meth:`awaited`, if the step is to continue that in one of its containers."""
        saved = self.awaited(number)
        return saved if saved and saved.container else None

    @property
    def is_left_to_job(self) -> bool:
        """Whether its saves lead to no requeue of ours. Its time limit stays, unless it requeues itself."""
        has_stopped_step = any(save.state.stage is SaveStage.STOPPED for save in self.saves.values())
        return bool(self.warned_at) and not (self.continues or has_stopped_step)

    @property
    def is_saved_at_limit(self) -> bool:
        return bool(self.warned_at) and any(save.state.is_saved for save in self.saves.values())

    @property
    def has_run(self) -> bool:
        """An attempt in which nothing has run, as after a failed prolog, does not cost the saved steps."""
        return bool(self.has_begun or self.reasons or self.current)

    def note_cause(self, cause: RequeueCause) -> None:
        """Record why the attempt has ended. A cause that allows resuming is never replaced."""
        if not self.cause.resumes:
            self.cause = cause

    def note_preemption(self, at: float) -> None:
        self.note_cause(RequeueCause.PREEMPTION)
        self.preempted_at = at

    def give_up_move(self) -> None:
        """Forget the failed saves of a move, so that the next move or notice gets its own."""
        causes = (save.state.evidence or save.state.cause for save in self.saves.values())
        self.failed_move = "; ".join(dict.fromkeys(causes))
        self.move = None
        self.save = ""
        self.saves = {}

    def note_sessions(self, number: str, sessions: list[int]) -> None:
        if number in self.saves:
            self.saves[number].sessions = sorted({*self.saves[number].sessions, *sessions})
        else:
            self.early_sessions[number] = sessions

    def forget_preemption(self) -> None:
        """Undo what a notice has left that has not ended the job."""
        self.preempted_at = 0
        self.cause = RequeueCause.UNKNOWN
        for step in self.current:
            step.missed_member = ""

    def begin_attempt(
        self, attempt: int, started: float, nodes: str, cause: RequeueCause, queued_at: float = 0
    ) -> None:
        """Begin a new attempt, and decide whether the unfinished steps may resume in it.

        The policy runner or the batch script's agent calls this, whichever sees the attempt first.

        :param queued_at: a time by which all processes of the last attempt had ended; 0 if none is known.
        """
        self.note_cause(cause)
        for step in self.current:
            self._note_end(step, started, min(queued_at or started, started))
        untold = self._untold()
        has_run = self.has_run
        is_unexplained = has_run and not (self.cause.resumes or self.must_resume)
        # The job may have started from the top in an attempt of which we know nothing.
        has_missed_attempt = attempt > self.attempt + 1
        if not (has_run or has_missed_attempt or self.is_doubtful):
            self._prolong_waits(started)
        self.attempt = attempt
        unstarted = [start for number, start in self.starts.items() if self.needs_new_attempt(number)]
        exhausted = self._note_interrupted_restores()
        if self.own_failure == "starts-anew":
            self._follow_own_failure()
        elif unstarted:
            self._abandon_all(unstarted[0].why, OutcomeCause(unstarted[0].cause))
        elif self.successor:
            # Since 24.05, Slurm requeues such a job too. Resumed, it would repeat its successor's work.
            why = f"it has submitted job {self.successor}, which may have gone on with its work"
            self._abandon_all(why, OutcomeCause.OWN_RESTART)
        elif self.is_doubtful and (is_unexplained or has_missed_attempt) and not self.must_resume:
            why = "the cluster store has lost what became of the job after its snapshot"
            self._abandon_all(why, OutcomeCause.RECORD_LOST)
        elif is_unexplained:
            why = "the job was requeued without a preemption or a node's failure"
            self._abandon_all(why, OutcomeCause.OWN_END)
        elif exhausted:
            self._abandon_all(exhausted.why, exhausted.cause)
        self._abandon_split_gang()
        self._explain_start(untold)
        self.started = started
        self.nodes = nodes
        self._forget_last_attempt()

    def _abandon_split_gang(self) -> None:
        """A server that is resumed by itself never tells the script's second run that it is ready."""
        late = next((step.missed_member for step in self.unfinished if step.missed_member), "")
        if late:
            why = f"step {late} had started too late to be saved together with the others"
            self._abandon_all(why, OutcomeCause.UNPROTECTED)

    def _untold(self) -> list[ProtectedStep]:
        """Return the steps that this attempt has given up, if their line may have died with a node (P18).

        An agent records that before its answer reaches the task, which writes the line.
        """
        has_started = self.reasons or any(step.attempt == self.attempt for step in self.steps)
        return [] if has_started or self.cause is RequeueCause.PREEMPTION else self.given_up

    def _forget_last_attempt(self) -> None:
        if (
            self.own_failure == "starts-anew" or self.harmed_at or self.has_faulty_node
        ):  # that exit was withheld
            self.script_exit = None
        for step in self.unfinished:
            step.absence = ""
            step.has_failed = False
            step.members = [replace(member, state="unfinished", absence="") for member in step.members]
        self.cause = RequeueCause.UNKNOWN
        self.preempted_at = self.warned_at = 0
        self.has_script_signal = False
        self.save = ""
        self.saves = {}
        self.move = None
        self.failed_move = ""
        self.signalled = []
        self.early_sessions = {}
        self.successor = ""
        self.own_failure = ""
        self.harmed_at = 0
        self.fault_verdicts = {}
        self.reasons = {}
        self.joins = {}
        self.unknown = []
        self.starts = {}
        self.has_begun = False
        self.is_doubtful = False
        self.is_held = False
        self.is_over = False
        self.is_refused = False
        self.gone_at = 0

    def _prolong_waits(self, started: float) -> None:
        """Note that the script has not run in the last attempt, so that the job was still waiting."""
        for step in self.resumable:
            if step.wait.restarted_at == self.started:
                step.wait.restarted_at = started

    def _note_interrupted_restores(self) -> StartAnew | None:
        """Count the restores that the last attempt has not concluded. Return why no more are to follow."""
        awaited_ids = {start.id for start in self.starts.values() if start.outcome != "resumed"}
        interrupted = [step for step in self.unfinished if any(map(step.has_id, awaited_ids))]
        for step in interrupted:
            step.interrupted_restores += 1
        return why_stop_trying(max((step.interrupted_restores for step in interrupted), default=0))

    def _follow_own_failure(self) -> None:
        """Prepare the older snapshots, or the start from the top, of a job that has failed after a resume."""
        failed = {start.id: start.snapshot for start in self.starts.values() if start.falls_back}
        resumed = list(self.resumed_steps.values())
        if failed and all(step.state == "unfinished" for step in resumed):
            for step in resumed:
                step.would_have_restarted = True
                step.is_falling_back = step.id in failed
                step.failed_snapshot = failed.get(step.id, step.failed_snapshot)
            return
        # If they have finished, the work of their snapshots is done again all the same.
        for step in (*self.unfinished, *resumed):
            step.rule_out(FAILED_AFTER_RESUME)

    def rule_out_saved_steps(self, *, is_switched_off: bool = False) -> None:
        """Note that this attempt runs without protection. A later one must not go back behind its work."""
        why = WHY_STARTED_ANEW if is_switched_off else "it has run without protection since its snapshot"
        for step in self.resumable:
            step.rule_out(StartAnew(OutcomeCause.CHANGED, why))
            self._explain_start()

    def rule_out_passed_steps(self, passed: Sequence[ProtectedStep]) -> None:
        """Note that other steps have taken the place of these saved ones."""
        for step in passed:
            why = f"no step has the command, folder, environment and size of the saved step {step.step}"
            step.rule_out(StartAnew(OutcomeCause.CHANGED, why))
            self._explain_start()

    def _abandon_all(self, why: str, cause: OutcomeCause) -> None:
        for step in self.unfinished:
            step.rule_out(StartAnew(cause, why))

    def _explain_start(self, untold: Sequence[ProtectedStep] = ()) -> None:
        """:param untold: as `_untold`. They are counted already."""
        self.why_anew = "; ".join(dict.fromkeys(step.anew_why for step in (*untold, *self.ruled_out)))

    @property
    def ruled_out(self) -> list[ProtectedStep]:
        """The saved steps that will never resume, and in whose place nothing has started yet."""
        earlier = (step for step in self.steps if step.attempt < self.attempt)
        return [step for step in earlier if step.anew_cause and not step.given_up_in]

    def replaced_by(self, number: str) -> list[ProtectedStep]:
        """Return the saved steps that are yet to be given up if this step's tasks start now."""
        replaced = self.ruled_out if number == BATCH else []
        start = self.starts.get(number)
        if not (start and start.outcome == "anew" and start.why):
            return replaced
        if start.id:
            return replaced + [step for step in self.resumable if step.id == start.id]
        claimed_ids = {other.id for other in self.starts.values()}
        return replaced + [
            step for step in self.resumable if step.step == number and step.id not in claimed_ids
        ]

    def give_up(self, number: str) -> None:
        """Note that this step's tasks start from the top."""
        for step in self.replaced_by(number):
            if not step.anew_cause:
                step.rule_out(StartAnew(OutcomeCause(self.starts[number].cause), self.starts[number].why))
            step.given_up_in = self.attempt

    @property
    def given_up(self) -> list[ProtectedStep]:
        """The saved steps in place of which this attempt starts from the top."""
        return [step for step in self.steps if step.anew_cause and step.given_up_in == self.attempt]

    def _note_end(self, step: ProtectedStep, restarted_at: float, queued_at: float) -> None:
        """Keep what the next attempt must know of how a step has ended."""
        save = self.saves.get(step.step)
        is_saved = self._has_ended_saved(save, queued_at)
        had_notice = bool(save or self.preempted_at) or self.cause is RequeueCause.PREEMPTION
        step.has_handled_signal = had_notice and step.step in self.signalled
        has_handler = step.has_handler or step.has_handled_signal or (save and save.state.notice.has_handler)
        had_signal = bool(had_notice and has_handler) or self.is_doubtful
        step.last_end = LastEnd(is_saved, had_signal, is_cached=bool(save and save.state.is_cached))
        step.end_cause = self.cause
        step.was_moved = self.move is not None
        step.is_falling_back = False
        step.ended_at = save.state.notice.at if save else self.preempted_at
        if self.is_doubtful and not is_saved:  # it may have run on for long, so any newer checkpoint wins
            step.ended_at = 0
        elif save:
            step.last_end = replace(step.last_end, unsignalled_at=save.state.unsignalled_at)
        self._note_twins_restart(step, step.ended_at or queued_at)
        was_stopped = bool(save and save.state.stage is SaveStage.STOPPED)
        step.wait = StepWait(was_stopped, (save and save.exited_by) or queued_at, queued_at, restarted_at)

    def _has_ended_saved(self, save: StepSave | None, queued_at: float) -> bool:
        """Return whether a step has left its nodes with a save that has all its work."""
        if save is None:  # release c2abaf65 has recorded one word for all steps
            return self.save == "saved" and not self.saves
        # The signal may come hours before the limit. A checkpoint from that time then has more of its work.
        if self.warned_at and save.state.stage is SaveStage.SIGNALLED:
            return queued_at <= save.ended_at + _ANSWERS_WITHIN
        return save.state.is_saved

    def _note_twins_restart(self, step: ProtectedStep, ended_at: float) -> None:
        """A step that has ended on trial may yet fail because of that resume, and keeps its new start."""
        if self.must_resume:
            step.would_have_restarted = False
            return
        start = self.starts.get(step.step)
        if start and ended_at < start.trial_end and step.would_have_restarted:
            return
        save = self.saves.get(step.step)
        if self.move:  # its twin still runs, so a failure that the resume causes must not end the job
            step.would_have_restarted = True
        elif save and not self.warned_at:
            step.would_have_restarted = save.is_restarted
        else:
            # A second failure on other nodes shows that a drain has not explained the first.
            is_guess = any(verdict.has_only_drains for verdict in self.fault_verdicts.values())
            step.would_have_restarted = self.cause is not RequeueCause.SAVED and not is_guess

    def start_anew(self, number: str, why: str, cause: OutcomeCause = OutcomeCause.RESTORE_FAILED) -> None:
        """Decide that a step starts from the beginning, unless it is being restored or has a decision.

        Its saved step stays saved until a task has heard that.
        """
        number = self.start_key(number)
        saved = self.saved_for(number)
        if saved and saved.id != self.starts[number].id:  # a member decides for all that have come
            numbers = [key for key, start in self.starts.items() if saved.has_id(start.id)]
            self.starts = {key: start for key, start in self.starts.items() if key not in numbers}
            number = gang_name(numbers)
            self.starts[number] = StepStartDecision("waiting", saved.id)
        start = self.starts.setdefault(number, StepStartDecision("waiting"))
        if start.outcome == "waiting":
            start.outcome = "anew"
            start.why = why
            start.cause = str(cause)

    def note_resumed(self, number: str, trial_end: float = 0, now: float = 0) -> None:
        start = self.starts[number]
        start.outcome = "resumed"
        start.trial_end = trial_end
        start.resumed_at = now
        self.forget_reasons(number)
        for step in self.steps:
            if step.id == start.id:
                step.attempt = self.attempt
                step.step = number
                step.interrupted_restores = 0
                step.regrouped_at = 0
                step.is_settled = True
                for member, own_number in zip(step.members, step.numbers, strict=False):
                    member.step = own_number

    def forget_reasons(self, name: str) -> None:
        for number in numbers_in(name):
            self.reasons.pop(number, None)

    def note_failure(self, number: str) -> None:
        """Note that a task of a step of this attempt has failed by itself."""
        for step in self.current:
            step.has_failed |= step.step == number

    def add_step(self, new: ProtectedStep) -> None:
        """Record a running step."""
        # The step is known already if the cluster's store has missed its restore.
        if any(step.id == new.id for step in (*self.given_up, *self.ruled_out)):
            self.why_anew = ""
        # Its tasks have all gone on to their next container.
        for step in self.current:
            if (step.step, step.absence) == (new.step, "ending"):
                self.end_step(step.id, "finished")
        self.steps = [step for step in self.steps if step.id != new.id]
        self.steps.append(new)
        self.forget_reasons(new.step)

    def finish(self, number: str, *, has_other_ranks: bool = False, member: str = "") -> None:
        """Note that rank 0 of a step of this attempt has succeeded. The runner sees other ranks end.

        :param member: in a gang, the number of the step whose rank 0 that is.
        """
        # A restored step may finish before `note_resumed` is called. Then only `starts` has its id.
        start = self.starts.get(number)
        resumed_ids = [start.id] if start and start.outcome != "anew" else []
        running_ids = [step.id for step in self.current if step.step == number]
        for step in (step for step in self.unfinished if step.id in resumed_ids + running_ids):
            if step.members and member in numbers_in(number):
                step.members[numbers_in(number).index(member)].absence = "ending"
            if has_other_ranks:
                step.absence = step.absence or "ending"
            else:
                self.end_step(step.id, "finished")

    def note_signalled_end(self, number: str) -> None:
        """Note that a task has ended after a SIGTERM. Its step was interrupted, whatever rank 0 has done."""
        for step in self.on_nodes:
            if step.step == number:
                step.absence = ""

    def end_step(self, job: str, state: Literal["finished", "abandoned"]) -> None:
        for step in self.unfinished:
            if step.id == job:
                step.state = state
                for ended in () if step.has_failed else (step, *step.members):
                    ended.each_variable = ended.script_variables = ""
                    ended.logs = {}


def passes_over(saved: ProtectedStep, commit: Commit) -> bool:
    """Return whether a saved step must not resume from this snapshot, although that has the step's id."""
    is_other_runs = commit.created.timestamp() < saved.adopted - CLOCK_SKEW
    is_other_runs |= commit.incarnation < saved.first_incarnation
    return is_other_runs or saved.leaves_out(commit) or commit.snapshot == saved.failed_snapshot
