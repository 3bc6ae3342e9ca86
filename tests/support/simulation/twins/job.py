"""A model of a training job that has never heard of us, and the truth about what has become of it.

A scheduler's stand-in makes an `Attempt` for each start from the top, and a `Rank` for each of its tasks or
pods. The stand-in for a restore does the same from a dump's memory. All else follows from `JobCopy.tick`.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.snapshot.process.launch import LaunchedTree
from tests.support.simulation.job import Cause, job
from tests.support.simulation.scheduler import EPOCH, Machine, scheduler
from tests.support.simulation.twins.plan import End, Episode, Handler, JobKind, Loading, Phase, Rows, TwinPlan

SCRATCH = "scratch"
"""A small file that the job keeps open. So a snapshot stores it, and a restore makes it again."""
RESULT = "result"
ROWS = "rows.csv"
_CHECKPOINT = "checkpoint-"
_KEPT_CHECKPOINTS = 2
_ASKS_STATUS_BEFORE = 2
"""So many steps before an episode's end, the product is asked whether the job is protected."""
_STEPS_AFTER_EVENTS = 8
_EXIT_CODES = {Handler.EXITS_1: 1, Handler.CLEANS_UP: 143, Handler.LAUNCHER: 1}
_HOOKS_WAIT = 540
_LATE_UPLOAD = 10
"""A job that has had no upload so many steps after one was due has skipped that phase."""


@dataclass(frozen=True)
class JobFile:
    content: str
    written_at: float
    created_at: float
    """A file that exists is written in place."""


def checkpoint_steps(files: dict[str, JobFile]) -> list[int]:
    return sorted(int(name.removeprefix(_CHECKPOINT)) for name in files if name.startswith(_CHECKPOINT))


@dataclass
class Memory:
    """All that a snapshot holds of a job."""

    command: list[str]
    step: int = 0
    checkpoints: list[int] = field(default_factory=list)
    """Those that it believes to exist."""
    has_signal: bool = False
    handled_for: int = 0
    rows: str = ""
    """In a dump, what the job's file of results held at that instant."""
    is_lone_server: bool = False
    """Whether it is a `Server` whose trainer has not started. That is no attempt of the job's yet."""


@dataclass(frozen=True)
class TrueSnapshot:
    """A committed snapshot, as the stand-ins saw it."""

    step: int
    at: float
    """When it was dumped."""
    seconds: float
    """From then until its commit."""
    is_regular: bool
    """Whether the policy's schedule has asked for it. A job that has no signal yet is taken as ever."""
    memory: Memory


@dataclass(frozen=True)
class CountedStart:
    """A start from the top, as the product has counted it."""

    at: float
    cause: OutcomeCause


@dataclass
class Interruption:
    """One episode's end of one attempt, and what came of it."""

    episode: Episode
    attempt: Attempt
    """With a `Phase`, the last that has had ranks. It may have ended before, or never have run."""
    at: float
    added_grace: float = 0.0
    """The seconds by which we have lengthened its grace time, as admission does with `saveSeconds`."""
    is_failed_at_once: bool = False
    """Whether the scheduler counts the attempt as failed before it has ended."""
    was_protected: bool = False
    """What the product's status said just before."""
    asked_at: float = 0.0
    has_status: bool = False
    """Whether the status has answered yet."""
    explanation: str = ""
    """The cause that the product's status gives afterwards, if the job was not resumed."""
    lasts: Callable[[], bool] = lambda: False
    """Whether the job still has the nodes on which it was struck. A new attempt there is struck too."""


class Rank:
    """One task or pod's command. To the product it is a tree, like a `simulation.job.Tree`.

    It is paused until `resume` is called. `process.at_exit` tells of its end, and `process.status` how.

    :param status: the file into which a restored tree's cw-init writes its exit status.
    """

    guard = None
    migrating = False

    def __init__(self, attempt: Attempt, number: int, machine: Machine, status: Path | None = None) -> None:
        self.attempt = attempt
        self.number = number
        self.machine = machine
        self.paused = True
        self.released = status is None
        self.cause: Cause | None = None
        self.ended_at = 0.0
        self.process = scheduler.new_process(machine, "tree")
        self.launched = LaunchedTree(self.process.pid, self.process.starttime, 2)
        self._status = status
        self._has_pending_signal = False
        self.process.handlers[signal.SIGTERM] = lambda *_: self._on_sigterm()
        self.process.at_exit.append(self._ended)
        attempt.ranks.append(self)
        job.trees[self.process.pid] = self

    def __str__(self) -> str:
        return f"rank {self.number} of {self.attempt} on {self.machine.name}"

    @property
    def alive(self) -> bool:
        return self.process.alive

    @property
    def runs(self) -> bool:
        return self.alive and not (self.paused or self.process.stalled)

    @property
    def step(self) -> int:
        return self.attempt.memory.step

    def dump(self) -> Memory:
        memory = deepcopy(self.attempt.memory)
        memory.has_signal |= self._has_pending_signal
        memory.rows = self.attempt.copy.rows
        return memory

    def pause(self) -> None:
        self.paused = True
        scheduler.note(f"{self} is paused at step {self.step}", "job")

    def resume(self) -> None:
        if self.alive and self.paused:
            self.paused = False
            scheduler.note(f"{self} runs from step {self.step}", "job")
            self.wake()

    def wake(self) -> None:
        """Go on after a pause, or after a suspension, for which `process.stalled` was set."""
        if self.runs:
            self.attempt.on_resume(self)
            if self._has_pending_signal:
                self._on_sigterm()

    def end(self, cause: Cause, status: int = -signal.SIGKILL) -> None:
        if self.alive:
            self.cause = cause
            scheduler.end_process(self.process, status)

    def _on_sigterm(self) -> None:
        self._has_pending_signal = not self.runs
        if not self.runs:
            return
        scheduler.note(f"{self} gets SIGTERM", "job")
        self.attempt.memory.has_signal = True
        self.attempt.signalled_at = self.attempt.signalled_at or scheduler.now
        if not self.attempt.has_handler:
            self.end(Cause.SIGNAL, -signal.SIGTERM)

    def _ended(self) -> None:
        self.cause = self.cause or (Cause.SIGNAL if self.machine.up else Cause.NODE)
        scheduler.note(f"{self} has ended with {self.process.status}: {self.cause.value}", "job")
        self.ended_at = scheduler.now
        self.attempt.ended_at = self.attempt.ended_at or scheduler.now
        is_last = not any(attempt.living() for attempt in self.attempt.copy.attempts)
        if is_last and not self.attempt.memory.is_lone_server:
            self.attempt.copy.reach(Phase.QUEUE)
        number = max(0, -self.process.status)
        if self._status and self.cause not in (Cause.NODE, Cause.CONTAINER, Cause.UNDO):
            exit_code = 128 + number if number else self.process.status
            self._status.write_text(json.dumps({"exit_code": exit_code, "signal": number}))
            os.utime(self._status, (EPOCH + scheduler.now,) * 2)


class Attempt:
    """The ranks that one start or restore has made. They make their steps together."""

    def __init__(self, copy: JobCopy, memory: Memory, snapshot_at: float | None = None) -> None:
        self.copy = copy
        self.memory = memory
        self.snapshot_at = snapshot_at
        """When the snapshot was dumped from which it was resumed; None after a start from the top."""
        self.created_at = scheduler.now
        self.first_step = memory.step
        self.ranks: list[Rank] = []
        self.began_at: float | None = None
        """When all its ranks first ran."""
        self.ended_at: float | None = None
        """When the first of its ranks ended."""
        self.first_rows = ""
        """What its file of results held at `began_at`."""
        self.signalled_at: float | None = None
        self.checkpointed_at = 0.0
        """When it last wrote a checkpoint."""
        self.has_handled_signal = False
        self.has_failed_by_itself = False
        self.may_wait = copy.has_hook
        """Whether its ranks hold back the error of a lost peer, for their rescue."""
        self.is_rescued = False
        """Its ranks then never train again."""
        self.skipped_to = 0
        """The step to which a replay has brought it."""
        self._seconds_without_peer = 0
        self._number = len(copy.attempts)
        if memory.is_lone_server:
            copy.lone_servers.append(self)
            return
        copy.attempts.append(self)
        for interruption in copy.interruptions:
            if interruption.episode.phase and interruption.lasts():
                interruption.attempt = self

    def __str__(self) -> str:
        return f"{self.copy.name}#{self._number}"

    @property
    def has_handler(self) -> bool:
        return self.copy.kind.has_handler and not self.memory.is_lone_server

    def add_server(self, server: Rank | None) -> None:
        """Begin with the server for which the script has waited. Without one, the trainer fails."""
        if server and server.alive:
            server.attempt.ranks.remove(server)
            server.attempt = self
            self.ranks.append(server)
        else:
            self.ended_at = scheduler.now

    @property
    def is_resumed(self) -> bool:
        return self.snapshot_at is not None

    @property
    def has_submitted_successor(self) -> bool:
        return self.has_handled_signal and self.copy.kind.handler is Handler.SUBMITS

    def living(self) -> list[Rank]:
        return [rank for rank in self.ranks if rank.alive]

    @property
    def runs(self) -> bool:
        return sum(rank.runs for rank in self.ranks) == self.copy.kind.ranks

    def on_resume(self, rank: Rank) -> None:
        if self.runs and self.began_at is None:
            self.began_at = scheduler.now
            self.first_rows = self.copy.rows
            self.copy.reach(Phase.RUNNING)
        for other in self.copy.attempts:
            if other is not self and other.runs:
                self.copy.overlaps.append(f"{rank} runs while {other} does")

    def tick(self) -> None:
        if self.runs:
            if self.memory.has_signal:
                self._handle_signal()
            elif not self.is_rescued:
                self._make_step()
        elif self.ended_at is not None:
            self._seconds_without_peer += 1
            kind = self.copy.kind
            if kind.handler is Handler.LAUNCHER and self.memory.has_signal:
                self._exit(Cause.SIGNAL, 1)
            elif self._seconds_without_peer >= kind.crashes_after and not self.awaits_rescue:
                self._exit(Cause.PEER_GONE, 1)

    @property
    def awaits_rescue(self) -> bool:
        is_waiting = self.may_wait and not self.memory.has_signal
        return is_waiting and 0 < self._seconds_without_peer < _HOOKS_WAIT

    def skip_to(self, step: int) -> None:
        """Do what a replay does: the steps run again, in no time."""
        while self.memory.step < step and self.runs and not self.memory.has_signal:
            self._make_step()
            self.skipped_to = self.memory.step

    def _exit(self, cause: Cause, status: int) -> None:
        for rank in self.ranks:
            if rank.runs:
                rank.end(cause, status)

    def _make_step(self) -> None:
        copy = self.copy
        memory = self.memory
        memory.step += 1
        copy.output.append(f"step {memory.step}")
        if copy.kind.rows is not Rows.NONE:
            copy.write(ROWS, f"{copy.rows}{memory.step}\n")
        every = copy.kind.checkpoint_every
        if every and memory.step % every == 0:
            self._write_checkpoint()
            self._delete_old_checkpoints()
        if memory.step >= copy.plan.length and self.runs:
            self._finish()
        elif self.runs:
            copy.on_progress(self)

    def _finish(self) -> None:
        if self.copy.files.pop(SCRATCH, None) is None:
            self._fail(SCRATCH)
            return
        self.copy.write(RESULT, f"trained with {self.memory.command[1]}")
        self.copy.output.append("done")
        self._exit(Cause.FINISHED, 0)

    def _write_checkpoint(self) -> None:
        step = self.memory.step
        self.copy.write(f"{_CHECKPOINT}{step}", str(step))
        self.checkpointed_at = scheduler.now
        self.memory.checkpoints = [*(other for other in self.memory.checkpoints if other != step), step]

    def _delete_old_checkpoints(self) -> None:
        while len(self.memory.checkpoints) > _KEPT_CHECKPOINTS:
            name = f"{_CHECKPOINT}{self.memory.checkpoints.pop(0)}"
            if self.copy.files.pop(name, None) is None and self.copy.kind.deletes_strictly:
                self._fail(name)
                return

    def _fail(self, missing_file: str) -> None:
        scheduler.note(f"{self} fails, since {missing_file} is gone", "job")
        self.has_failed_by_itself = True
        self._exit(Cause.BUG, 1)

    def _handle_signal(self) -> None:
        kind = self.copy.kind
        if not kind.has_handler:  # the snapshot has held the signal
            self._exit(Cause.SIGNAL, -signal.SIGTERM)
            return
        self.memory.handled_for += 1
        if self.memory.handled_for < kind.handler_seconds:
            return
        if kind.checkpoints_at_sigterm:
            self._write_checkpoint()
        if kind.handler is Handler.CLEANS_UP:
            self.copy.files.pop(SCRATCH, None)
        self.has_handled_signal = True
        scheduler.note(f"{self}'s handler {kind.handler}", "job")
        if kind.handler in (Handler.REQUEUES, Handler.SUBMITS):
            self.copy.arrange_restart(self)
        self._exit(Cause.SIGNAL, _EXIT_CODES.get(kind.handler, 0))


@dataclass(eq=False)
class JobCopy:
    """A job, or its twin: its files and output, and its attempts under whichever of the scheduler's ids.

    The scheduler's stand-in sets the four callbacks, `final_state` and `hold`. It calls `tell`, and
    `reach(Phase.START)`.
    """

    name: str
    kind: JobKind
    plan: TwinPlan
    arguments: str = "--rate=1"
    """What the next start from the top gets."""
    has_hook: bool = False
    """Whether it runs with the same-step hook."""
    files: dict[str, JobFile] = field(default_factory=dict)
    set_aside: dict[str, JobFile] = field(default_factory=dict)
    """The files that a restore has moved away, since they were written after its snapshot."""
    output: list[str] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    lone_servers: list[Attempt] = field(default_factory=list)
    snapshots: list[TrueSnapshot] = field(default_factory=list)
    ids: set[str] = field(default_factory=set)
    """Those under which the product has committed its snapshots."""
    interruptions: list[Interruption] = field(default_factory=list)
    overlaps: list[str] = field(default_factory=list)
    final_state: str = ""
    """The scheduler's last word on it, such as COMPLETED; empty while it may still run."""
    hold: str = ""
    """Why the scheduler does not start it until a person comes."""
    our_lines: list[tuple[float, str]] = field(default_factory=list)
    """What the product has told its owner, and when."""
    counted_starts: list[CountedStart] = field(default_factory=list)
    failed_restores: list[float] = field(default_factory=list)
    """When a restore has failed by itself."""
    begin_trouble: Callable[[Episode], None] = lambda _: None
    ask_status: Callable[[Interruption], None] = lambda _: None
    """Is to set `was_protected`. It must not block."""
    strike: Callable[[Interruption], None] = lambda _: None
    arrange_restart: Callable[[Attempt], None] = lambda _: None
    """Does what `Handler.REQUEUES` or `Handler.SUBMITS` says."""
    before_restore: Callable[[], None] = lambda: None
    _highest_step: int = 0
    _next: Interruption | None = None
    _overlapping: Episode | None = None
    """The next episode, while it waits for its phase."""

    @property
    def folder(self) -> str:
        return f"/home/owner/{self.name}"

    @property
    def rows(self) -> str:
        return self.files[ROWS].content if ROWS in self.files else ""

    def tell(self, line: str) -> None:
        """Note a line of the product's in the job's output."""
        self.our_lines.append((scheduler.now, line))

    def run_first_lines(self) -> None:
        """Do what the script does before the training, or what an init container does."""
        if self.kind.script_empties_rows:
            scheduler.note(f"{self.name}'s script empties {ROWS}", "job")
            self.write(ROWS, "")

    def command(self) -> list[str]:
        """Return what its script would run now."""
        steps = checkpoint_steps(self.files)
        passes_checkpoint = steps and self.kind.loading is Loading.ARGUMENT
        return ["train", self.arguments, *([f"--from={_CHECKPOINT}{steps[-1]}"] if passes_checkpoint else [])]

    def start_from_the_top(self, command: list[str] | None = None) -> Attempt:
        """Return a new attempt, which has no ranks yet.

        :param command: what `command` returned when the script ran, if that was earlier.
        """
        command = command or self.command()
        passed = command[2:]
        steps = [] if self.kind.loading is Loading.NEVER else checkpoint_steps(self.files)
        first_step = steps[-1] if steps else 0
        if self.kind.loading is Loading.ARGUMENT:
            first_step = int(passed[0].rpartition("-")[2]) if passed else 0
        self.write(SCRATCH, "")
        attempt = Attempt(self, Memory(command, first_step, steps))
        if first_step and first_step not in steps:
            attempt.has_failed_by_itself = True
            scheduler.after(0.5, lambda: attempt._fail(f"{_CHECKPOINT}{first_step}"))
        return attempt

    def write(self, name: str, content: str) -> None:
        created_at = self.files[name].created_at if name in self.files else scheduler.now
        self.files[name] = JobFile(content, scheduler.now, created_at)

    def files_after(self, moment: float) -> list[str]:
        """Return the names of the checkpoints that were created after a moment."""
        created = (name for name, file in self.files.items() if file.created_at > moment)
        return [name for name in created if name.startswith(_CHECKPOINT)]

    def checkpoint_times(self) -> dict[str, float]:
        """Return when each checkpoint was written. Those that are set aside count too."""
        files = self.set_aside | self.files
        return {name: file.written_at for name, file in files.items() if name.startswith(_CHECKPOINT)}

    def rewind(self, moment: float) -> None:
        """Do to the files what a restore does. A checkpoint that the job has deleted does not come back."""
        self.set_aside |= {name: self.files.pop(name) for name in self.files_after(moment)}

    def put_back(self) -> list[str]:
        """Undo `rewind`, apart from files that the job has written again."""
        names = [name for name in self.set_aside if name not in self.files]
        self.files |= {name: self.set_aside.pop(name) for name in names}
        return names

    def tick(self) -> None:
        """Let a second pass."""
        for attempt in list(self.attempts):
            if attempt.living():
                attempt.tick()

    @property
    def is_past_all_events(self) -> bool:
        """Whether it runs again after its last event, and has gone beyond all earlier attempts by some steps.
        Its remaining steps need take no time, which saves a third of a seed's cost.
        """
        if len(self.interruptions) < len(self.plan.episodes):
            return False
        *earlier, last = self.attempts
        # One that has finished does not count, though Slurm may start the job again.
        steps = (attempt.memory.step % self.plan.length for attempt in earlier)
        reached = max(steps, default=self.plan.length)
        is_beyond = last.memory.step >= max(reached, last.first_step) + _STEPS_AFTER_EVENTS
        ends = (one for one in self.interruptions if one.episode.end is not End.SUSPENSION)
        is_later = all(last is not one.attempt for one in ends)
        return is_beyond and last.runs and is_later and scheduler.now > self.interruptions[-1].at + 1

    def reach(self, phase: Phase) -> None:
        """Let the episode strike that waits for this phase, or for an earlier one."""
        episode = self._overlapping
        if episode and episode.phase <= phase:
            self._overlapping = None
            scheduler.after(episode.delay, partial(self._overlap, episode))

    def reach_upload(self, attempt: Attempt) -> None:
        """Note that an attempt is being uploaded, unless that belongs to the previous episode."""
        last = self.interruptions[-1] if self.interruptions else None
        if last and (last.attempt is not attempt or last.episode.end is End.SUSPENSION):
            self.reach(Phase.UPLOAD)

    def _overlap(self, episode: Episode) -> None:
        if not self.final_state:
            attempt = next(attempt for attempt in reversed(self.attempts) if attempt.ranks)
            scheduler.note(f"{episode.end} of {self.name}, in the phase {episode.phase.name}", "fault")
            self._meet(Interruption(episode, attempt, scheduler.now, has_status=True))

    def _meet(self, interruption: Interruption) -> None:
        self.interruptions.append(interruption)
        later = self.plan.episodes[len(self.interruptions) :]
        self._overlapping = later[0] if later and later[0].phase else None
        self.reach(Phase.SAVE)
        self.strike(interruption)

    def on_progress(self, attempt: Attempt) -> None:
        step = attempt.memory.step
        if step > attempt.first_step + self.plan.take_every + _LATE_UPLOAD:
            self.reach_upload(attempt)
        if step <= self._highest_step:
            return
        self._highest_step = step
        # A pod may work on through its `saveSeconds`, up to a later event. Its twin meets that in another
        # attempt, so the two could not be compared.
        if self.interruptions and self.interruptions[-1].attempt is attempt:
            return
        for episode in (episode for episode in self.plan.episodes if not episode.phase):
            if step == episode.step - _ASKS_STATUS_BEFORE:
                self._next = Interruption(episode, attempt, 0.0, asked_at=scheduler.now)
                self.ask_status(self._next)
            if step == episode.step - episode.lead:
                self.begin_trouble(episode)
            if step == episode.step and self._next.episode is episode:
                self._next.attempt = attempt
                self._next.at = scheduler.now
                scheduler.note(f"{episode.end} of {attempt} at step {step}", "fault")
                self._meet(self._next)
