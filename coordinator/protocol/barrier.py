"""The barrier decides when the nodes of a job may begin the next phase together. It does no I/O.

It consists of two state machines that only exchange messages: one :class:`Barrier` in the coordinator, and a
:class:`BarrierParticipant` for each tree. The caller delivers the messages, runs the phases and reports
timeouts. Messages may be lost, late, duplicated or reordered, and every party may die.

    take       OPEN   STOP      SKELETON  SHADOW  | GO  PAGES
    restore    PLAN   FETCH     SKELETON  PAGES   | GO  COMPLETE
    migration  PLAN   AHEAD  OPEN  STOP  SKELETON  REBUILD  YIELD  | WENT  SWITCH  GO  COMPLETE

`Phase` says what each phase does. A node answers each with a *vote*: yes if it has succeeded there. Every
message has the operation's *epoch*, a number that is higher for each later operation on the job.

GPUs add phases, since all nodes must finish each of these steps before any begins the next:

    take       PLAN  CUT  DOWN  LOCK  HOLD  OPEN ... GO  RELEASE  UP  PAGES
    migration  PLAN  AHEAD  CUT  DOWN  LOCK  HOLD  OPEN ... GO  UP  COMPLETE

A take that leaves NCCL alone has no CUT, DOWN or UP. In a restore, COMPLETE does the work of RELEASE.

The next phase is sent when every node has said yes to the last one. Any "no", a node that is lost, or a
deadline ends the operation: every node gets ABORT.

Invariants, which `tests/unit/coordinator/protocol/test_barrier.py` tries to break:

1. A take is committed only if the tree of every node stayed paused, without a gap, from before the first
   SHADOW until every node had made its shadows. What one rank sent after that is in nobody's snapshot.
2. A tree that was stopped runs again: by GO, by ABORT, or by the deadline of its own node.
3. A node that has resumed its tree by itself says no to everything in that epoch, for ever.
4. A restored tree that did not get COMPLETE in time is killed by its own node: the coordinator may have
   ended all others. Those that got it stay; when COMPLETE does not reach all, the coordinator ends
   them one by one, which is outside of this state machine.
5. Nothing of an older epoch changes anything.

A migration replaces 2 and 4 with its own invariant: **a migrated tree runs exactly once.** It is a two-phase
commit, in which YIELD means "prepare" and WENT means "commit". By its yes to YIELD a participant gives up the
right to act alone. One destination, the deciding node, writes the outcome once: `went` (committed) in the
phase WENT, or `ended` (aborted) as soon as anybody asks before that. A prepared participant obeys only that
outcome. It learns it from SWITCH, which follows the deciding node's yes; from ABORT, which is never sent once
WENT may have been; or, in every other case, by SETTLE: asking until it is answered.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum


class Phase(StrEnum):
    """A step that all participants of an operation do together."""

    OPEN = "open"
    """Get ready for the pause: run the preflight checks, and start criu."""
    STOP = "stop"
    """Stop the tree's processes."""
    SKELETON = "skeleton"
    """criu dumps the skeleton; in a restore, it rebuilds the tree from it."""
    SHADOW = "shadow"
    """Fork the shadows."""
    GO = "go"
    """Let the processes run. In a take with GPUs, also copy their memory back."""
    PAGES = "pages"
    """Store the tree's memory; in a restore, write it into the processes."""
    UPLOAD = "upload"
    """Copy a take from the nodes' caches to the repository. Only takes that stored their pages in the caches
    have this phase.
    """
    PLAN = "plan"
    """Check whether the operation can succeed."""
    FETCH = "fetch"
    """Get criu's images and the job's files for a restore."""
    COMPLETE = "complete"
    """Keep the restored tree for good; in a migration, kill the source's copy."""
    LOCK = "lock"
    """Block the tree's CUDA calls."""
    HOLD = "hold"
    """Copy GPU memory to the host."""
    RELEASE = "release"
    """Unblock the CUDA calls, now that all nodes have their GPU memory back."""
    CUT = "cut"
    """Bring all ranks to a quiesce point, and tell them how to recreate their NCCL communicators."""
    DOWN = "down"
    """Destroy the NCCL communicators, unless the job keeps them."""
    UP = "up"
    """Make the NCCL communicators work again."""
    AHEAD = "ahead"
    """Pre-copy a migrating tree's memory."""
    REBUILD = "rebuild"
    """Restore a migrating tree on its destination, where it stays stopped."""
    YIELD = "yield"
    """Prepare: record all that is needed to either commit or abort the migration."""
    WENT = "went"
    """Commit: the deciding node records that the trees now live on their destinations."""
    SWITCH = "switch"
    """Switch the job's connections over to the migrated trees."""
    SETTLE = "settle"
    """Sent instead of ABORT when a migration may be committed: learn its outcome and apply it."""
    ABORT = "abort"
    """Undo the operation. It may be sent at any time, and belongs to no sequence of phases."""


_TAKE_UNTIL_GO = (Phase.OPEN, Phase.STOP, Phase.SKELETON, Phase.SHADOW, Phase.GO)
_WHILE_GPUS_LOCKED = (Phase.LOCK, Phase.HOLD, *_TAKE_UNTIL_GO, Phase.RELEASE)
TAKE = (*_TAKE_UNTIL_GO, Phase.PAGES)
GPU_TAKE = (Phase.PLAN, *_WHILE_GPUS_LOCKED, Phase.PAGES)
NCCL_TAKE = (Phase.PLAN, Phase.CUT, Phase.DOWN, *_WHILE_GPUS_LOCKED, Phase.UP, Phase.PAGES)
RESTORE = (Phase.PLAN, Phase.FETCH, Phase.SKELETON, Phase.PAGES, Phase.GO, Phase.COMPLETE)
MIGRATION_PLAN = (Phase.PLAN, Phase.AHEAD)
_PAUSE_GPUS = (Phase.CUT, Phase.DOWN, Phase.LOCK, Phase.HOLD)
_PREPARE = (Phase.OPEN, Phase.STOP, Phase.SKELETON, Phase.REBUILD, Phase.YIELD)
_COMMIT = (Phase.WENT, Phase.SWITCH, Phase.GO)
MIGRATION = (*MIGRATION_PLAN, *_PREPARE, *_COMMIT, Phase.COMPLETE)
GPU_MIGRATION = (*MIGRATION_PLAN, *_PAUSE_GPUS, *_PREPARE, *_COMMIT, Phase.UP, Phase.COMPLETE)
PAUSING = frozenset({*NCCL_TAKE, *GPU_TAKE, *MIGRATION} - {*MIGRATION_PLAN, Phase.PAGES})
"""The phases of a take or migration during which the job may be paused."""
ENDINGS = (Phase.ABORT, Phase.SETTLE)
PLAN_ONLY = (Phase.PLAN,)
"""The phases of a dry run (`--plan`) of a take or restore, which only checks and reports, and changes
nothing.
"""


class BarrierOutcome(StrEnum):
    """How an operation ended for the coordinator."""

    DONE = "done"
    """Every phase succeeded on every node: a take may be committed, a restored job runs."""
    ABORTED = "aborted"
    """The operation ended before the nodes were told to resume the job (phase GO)."""
    LOST = "lost"
    """The operation failed after the nodes were told to resume the job (phase GO): a take's job runs and its
    snapshot is lost; a restore's trees are killed.
    """
    IN_DOUBT = "in-doubt"
    """A migration was interrupted in or after its commit (phase WENT). Only the destination that records the
    outcome knows whether it is committed.
    """


@dataclass(frozen=True, slots=True)
class PhaseCommand:
    """The coordinator's message that tells a node to run a phase."""

    epoch: int
    phase: Phase


@dataclass(frozen=True, slots=True)
class Vote:
    """A node's message that tells the coordinator whether a phase has succeeded there."""

    epoch: int
    node: str
    phase: Phase
    yes: bool
    why: str = ""
    """Why the phase failed on this node, if it did."""


class Barrier:
    """The coordinator's state machine for one operation: it collects each node's success or failure in a
    phase, and decides whether to go on or abort.

    Every method returns the phase to send to all nodes now, or None.
    """

    def __init__(self, epoch: int, nodes: Iterable[str], phases: Sequence[Phase]) -> None:
        self.epoch = epoch
        self.nodes = frozenset(nodes)
        self.outcome: BarrierOutcome | None = None
        self.why: list[str] = []
        """The reasons for which the operation ended early, each with its node."""
        self.phases = tuple(phases)
        self._phase_index = 0
        self._yes_voters: set[str] = set()

    @property
    def phase(self) -> Phase:
        """The phase that the nodes are running now; after the operation has ended, the last one that was
        begun.
        """
        return self.phases[self._phase_index]

    @property
    def waiting_for(self) -> frozenset[str]:
        """The nodes that have not yet reported whether the current phase succeeded."""
        return frozenset() if self.outcome else self.nodes - self._yes_voters

    def begin(self) -> Phase:
        return self.phase

    def vote(self, vote: Vote, agreeing: Iterable[str] = ()) -> Phase | None:
        """Handle a node's report of whether a phase succeeded. Reports of other operations or finished phases
        are ignored, but a late failure still counts, because that node has left the operation.

        :param agreeing: other nodes that have sent the same yes.
        """
        if self.outcome:
            return None
        if vote.epoch != self.epoch or vote.node not in self.nodes:  # it belongs to another operation
            return None
        if not vote.yes:
            return self.fail(f"{vote.node}: {vote.why}")
        if vote.phase is not self.phase:
            return None

        self._yes_voters.add(vote.node)
        self._yes_voters.update(agreeing)
        if self._yes_voters != self.nodes:
            return None
        if self._phase_index + 1 == len(self.phases):
            self.outcome = BarrierOutcome.DONE
            return None
        self._phase_index += 1
        self._yes_voters.clear()
        return self.phase

    def fail(self, why: str) -> Phase | None:
        """End the operation because a node is lost, a deadline has passed, or the user aborts."""
        if self.outcome:
            return None
        self.why.append(why)
        begun_phases = self.phases[: self._phase_index + 1]
        # Once WENT may have been sent, the migration may be committed. ABORT could then run a tree twice.
        if Phase.WENT in begun_phases:
            self.outcome = BarrierOutcome.IN_DOUBT
            return Phase.SETTLE
        self.outcome = BarrierOutcome.LOST if Phase.GO in begun_phases else BarrierOutcome.ABORTED
        return Phase.ABORT


@dataclass(frozen=True, slots=True)
class RunPhase:
    """An instruction from a node's barrier state machine to its worker: run this phase, then call
    :meth:`BarrierParticipant.done`. The phase ABORT means undo everything; SETTLE means learn whether the
    migration was committed, and finish or undo it.
    """

    phase: Phase


Reaction = RunPhase | Vote


class BarrierParticipant:
    """A node's state machine for one operation: it decides which of the coordinator's commands to obey.

    Every method returns what is to be done now: at most one phase to run, or a phase's success or failure to
    report to the coordinator.
    """

    def __init__(self, epoch: int, node: str, phases: Sequence[Phase]) -> None:
        self.epoch = epoch
        self.node = node
        self.over = False
        """True once the operation has ended here. Further commands have no effect."""
        self._phases = tuple(phases)
        self.why = ""
        """Why the operation ended early here; empty if it did not."""
        self._next_index = 0
        self._busy = False
        self._ending = RunPhase(Phase.ABORT)
        """The cleanup to run if the operation ends early: ABORT, unless `_end` changes it to SETTLE."""

    @property
    def done_phases(self) -> tuple[Phase, ...]:
        """The phases of this operation that have succeeded on this node so far, in order."""
        return self._phases[: self._next_index]

    def command(self, command: PhaseCommand) -> Reaction | None:
        """Handle the coordinator's command to run a phase; return the phase to run, an answer to send, or
        None. A command for a finished phase is answered again, and one of another operation is refused. A
        command that arrives before the previous phase has finished is ignored, since the coordinator always
        waits for that.
        """
        if command.epoch != self.epoch:
            return Vote(
                command.epoch, self.node, command.phase, yes=False, why=f"the epoch here is {self.epoch}"
            )
        if command.phase in ENDINGS:
            return self._end("the coordinator gave up", aborted=command.phase is Phase.ABORT)
        # A node that has ended early says no even to a phase that it had finished (invariant 3).
        has_ended_early = self.over and self.why
        if has_ended_early:
            return Vote(self.epoch, self.node, command.phase, yes=False, why=self.why)
        if command.phase in self.done_phases:
            return Vote(self.epoch, self.node, command.phase, yes=True)
        if self.over or self._busy:
            return None
        if command.phase is not self._phases[self._next_index]:
            return None
        self._busy = True
        return RunPhase(command.phase)

    def done(self, phase: Phase, why_not: str = "") -> Sequence[Reaction]:
        """Record the result of a phase.

        :param why_not: the reason for which it failed; empty if it succeeded.
        """
        self._busy = False
        if self.over:  # aborted during the phase, so undo it now
            return (self._ending, Vote(self.epoch, self.node, phase, yes=False, why=self.why))
        if why_not:
            cleanup = self._end(why_not)
            vote = Vote(self.epoch, self.node, phase, yes=False, why=why_not)
            return (cleanup, vote) if cleanup else (vote,)
        self._next_index += 1
        self.over = self._next_index == len(self._phases)
        return (Vote(self.epoch, self.node, phase, yes=True),)

    def lose_coordinator(self, why: str) -> Reaction | None:
        """End the operation on this node because the coordinator is unreachable, or has not sent the next
        phase before the pause limit. Return what the node must now do to clean up, if anything.
        """
        return self._end(why)

    def _end(self, why: str, *, aborted: bool = False) -> RunPhase | None:
        """End the operation here, and return the cleanup to run. During a phase, `done` returns it later.

        :param aborted: the coordinator has sent ABORT, which proves that no migration was committed.
        """
        if self.over:
            return None
        self.over = True
        self.why = why
        # After its yes to YIELD, a node may not undo a migration by itself: it must ask for the outcome.
        if Phase.YIELD in self.done_phases and not aborted:
            self._ending = RunPhase(Phase.SETTLE)
        return None if self._busy else self._ending
