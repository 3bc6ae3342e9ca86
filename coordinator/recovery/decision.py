"""Decides the next action of a recovery, for `recover`, the standbys and the policy. Pure.

Invariant: no tree is killed before each silent node is proven dead, a snapshot and the replacements are
chosen, and the nodes have confirmed their answers. No tree is restored while an older one may run.

The input is `Knowledge`: what the nodes have said of the job, and which actions are done. While a silent node
is not proven dead, the answer is to ask again or give up. After that, it is the first action in `_steps` that
is not done yet. docs/internals/recovery.md has a diagram.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text


class Role(Enum):
    """Who asks for the next action."""

    COMMAND = auto()
    PLAN = auto()
    """`recover --plan`, which changes nothing."""
    STANDBY = auto()
    """A waiting container. It only ends the survivors: the standby of tree 0 then restores the job."""


class Action(Enum):
    """The steps of a recovery. `driver.Party` and `driver.Effects` say what each does."""

    NOTHING = auto()
    """The job needs no recovery."""
    RECORD_STOP = auto()
    ASK_AGAIN = auto()
    GIVE_UP = auto()
    SETTLE = auto()
    """End the job's other operations, such as an interrupted migration."""
    CHOOSE_SNAPSHOT = auto()
    CHOOSE_REPLACEMENTS = auto()
    CONFIRM = auto()
    """Ask the nodes once more which trees run."""
    PREPARE = auto()
    """Record that the recovery has begun."""
    RESCUE = auto()
    """Save the newest training state of the surviving trees (docs/internals/same-step.md)."""
    FENCE = auto()
    """Have the witnesses stop renewing the job's lease."""
    END_SURVIVORS = auto()
    WAIT_FOR_LEASE = auto()
    RESTORE = auto()
    REPLAY = auto()
    """Have the restored job skip forward to the rescued state."""
    DONE = auto()
    """The one who asks has done its part."""


@dataclass(frozen=True, slots=True)
class Knowledge:
    """What a survey has shown of a job, and what the steps since have added."""

    kind: JobKind
    loss: JobAssessment
    """The job's state. Its `suspects` are the silent nodes that must be proven dead. Of those, `unproven`
    have no proof yet, and `dead_by_lease` are dead only once the job's lease has ended.
    """
    role: Role = Role.COMMAND
    nodes: Sequence[str] = ()
    """The node of each tree, by the job's record."""
    may_wait: bool = False
    """Whether there is time left to wait for proof."""
    stopping: bool = False
    """Whether the record or the newest snapshot says that `take --stop` was about to kill the trees."""
    needs_rescue: bool = False
    """Whether the survivors' newest state is to be saved before they are killed, for a same-step replay."""
    has_hook: bool = False
    """Whether the job can replay to the step at which it was rescued."""
    others_end_survivors: bool = False
    """Whether no tree runs any more, or another party sees to that."""
    lease_ends: Mapping[int, float] = field(default_factory=dict)
    """After the fence: the monotonic time from which each tree is dead, wherever it is."""
    done: frozenset[Action] = frozenset()

    @classmethod
    def of_record(cls, job: ClusterJob, loss: JobAssessment, *, may_wait: bool = False) -> Knowledge:
        stopping = job.stopping and not job.stop_asked
        return cls(JobKind.of(job), loss, nodes=job.nodes, may_wait=may_wait, stopping=stopping)


@dataclass(frozen=True, slots=True)
class Decision:
    action: Action
    reason: str
    seconds: float = 0.0
    """How long to wait, for `WAIT_FOR_LEASE`."""


def next_action(knowledge: Knowledge, now: float) -> Decision:
    """Return what to do next for a job, and why.

    :param now: the monotonic time.
    """
    loss = knowledge.loss
    was_stopped_by_take = knowledge.stopping and loss.has_killed_tree
    if was_stopped_by_take and Action.RECORD_STOP not in knowledge.done:
        return Decision(Action.RECORD_STOP, "`take --stop` has killed it, and could not record that")
    if not loss.is_down:
        return Decision(Action.NOTHING, "it has ended" if loss.is_over else "it has lost no tree")
    if loss.unproven:
        reason = f"there is no proof that {nodes_text(loss.unproven)} is dead"
        return Decision(Action.ASK_AGAIN if knowledge.may_wait else Action.GIVE_UP, reason)
    due = [step for step in _steps(knowledge, now) if step.action not in knowledge.done]
    return due[0]


def _steps(knowledge: Knowledge, now: float) -> list[Decision]:
    """Return the steps for a job that is down with proof, in their order. The last is `DONE`."""
    settle = Decision(Action.SETTLE, "another operation may be changing the job")
    snapshot = Decision(Action.CHOOSE_SNAPSHOT, "without a snapshot, the survivors must stay")
    replacements = Decision(Action.CHOOSE_REPLACEMENTS, f"it has lost the trees {knowledge.loss.lost}")
    confirm = Decision(Action.CONFIRM, "the nodes' answers may be out of date by now")
    if knowledge.role is Role.PLAN:
        return [snapshot, replacements, Decision(Action.DONE, "it is only a plan")]
    if knowledge.role is Role.STANDBY:
        # Replacements come first: a standby may poll long for one, and must not keep reading the repository.
        ending = [] if knowledge.others_end_survivors else [snapshot, confirm, *_ending(knowledge, now)]
        return [settle, replacements, *ending, Decision(Action.DONE, "the standby of tree 0 restores it")]
    steps = [settle, snapshot, replacements, confirm, Decision(Action.PREPARE, "the recovery can succeed")]
    if not knowledge.others_end_survivors:
        steps += _ending(knowledge, now)
    steps.append(Decision(Action.RESTORE, "no tree of it runs"))
    if knowledge.has_hook:
        steps.append(Decision(Action.REPLAY, "it has the same-step hook"))
    return [*steps, Decision(Action.DONE, "it runs again")]


def _ending(knowledge: Knowledge, now: float) -> list[Decision]:
    """Return the steps after which no tree of the job runs anywhere."""
    steps = []
    if knowledge.needs_rescue:
        steps.append(Decision(Action.RESCUE, "the survivors are ahead of the snapshot"))
    # In containers, the standby that restores the job fences its lease.
    if knowledge.kind is JobKind.PROCESSES:
        steps.append(Decision(Action.FENCE, "a silent node must not renew the lease"))
    steps.append(Decision(Action.END_SURVIVORS, "all trees go back to one snapshot"))
    if knowledge.loss.dead_by_lease and Action.FENCE in knowledge.done:
        last_end = max(knowledge.lease_ends[tree] for tree in _trees_out_of_reach(knowledge))
        seconds = max(0.0, last_end - now)
        reason = f"the lease may let {nodes_text(knowledge.loss.dead_by_lease)} run for {seconds:.1f} s"
        steps.append(Decision(Action.WAIT_FOR_LEASE, reason, seconds))
    return steps


def _trees_out_of_reach(knowledge: Knowledge) -> list[int]:
    """Return the trees that only their lease can end."""
    # A node that the job's record does not name may run any tree.
    any_tree = any(node not in knowledge.nodes for node in knowledge.loss.dead_by_lease)
    return [tree for tree, node in enumerate(knowledge.nodes) if any_tree or node in knowledge.loss.suspects]
