"""Asks a job's nodes whether its mirror would save it, and what the mirror costs.

The mirror keeps a recent copy (version) of each rank's state in the memory of another node, its holder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot._text import count_text
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.node.mirror.slots import mib_text
from cw_snapshot.coordinator.protocol.messages.mirror import (
    AUTO_BUDGET,
    MIRROR_STATE,
    MirrorStateQuestion,
    TreeMirrorJson,
    mirror_budget,
)
from cw_snapshot.coordinator.protocol.wire.remote_errors import message_without_node
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class MirrorState:
    """The field `mirror` of a job in `ps --json` (docs/reference/json.md)."""

    problem: str
    """Why a rank's version may not be on another node; empty if each one's is."""
    budget_bytes: int
    needed_bytes: int = 0
    used_bytes: int = 0
    every_steps: int = 0
    most_steps_again: int = 0
    stall_seconds: float = 0.0

    def summary(self) -> str:
        if self.problem:
            return f"off: {self.problem}"
        interval = "every step" if self.every_steps <= 1 else f"every {self.every_steps} steps"
        again = count_text(self.most_steps_again, "step")
        memory = mib_text(self.used_bytes)
        if self.budget_bytes != AUTO_BUDGET:
            memory += f" of {mib_text(self.budget_bytes)}"
        return (
            f"{interval}, at most {again} computed again; each copy stalls its step for "
            f"{self.stall_seconds * 1e3:.1f} ms; {memory} on the fullest node"
        )


def mirror_state(job: ClusterJob, cluster: Cluster) -> MirrorState | None:
    """Return the state of a running job's mirror; None if it has none."""
    budget = mirror_budget(job.labels)
    if not budget:
        return None
    with cluster.connect(job.nodes) as clients:
        questions = {
            tree: (clients[node], MirrorStateQuestion(job=job.id, tree=tree))
            for tree, node in enumerate(job.nodes)
        }
        answers = ask_each(MIRROR_STATE, questions, only_reads=True)
    trees = []
    for tree, node in enumerate(job.nodes):
        answer = answers[tree]
        if isinstance(answer, CwError):
            return MirrorState(f"on {node}: {message_without_node(answer)}", budget)
        trees.append(answer)
    return judge_mirror(job.nodes, trees, budget)


def judge_mirror(nodes: Sequence[str], trees: Sequence[TreeMirrorJson], budget: int) -> MirrorState:
    """Return the state of a mirror, given each tree's node and answer."""
    own_bytes: Counter[str] = Counter()
    held_bytes: Counter[str] = Counter()
    problems = []
    for node, tree in zip(nodes, trees, strict=True):
        own_bytes[node] += tree["slot_bytes"]
        held_bytes[tree["holder"]] += tree["slot_bytes"]
        if tree["problem"]:
            problems.append(f"on {node}: {tree['problem']}")
        elif tree["holder"] == node:
            problems.append(f"all its trees are on {node}; migrate some to another node")
        elif tree["holder"] not in nodes:
            problems.append(f"it has left {tree['holder']}; `cw-snapshot take` gives {node} another holder")

    # Each rank has two slots on its own node, and two on its holder.
    needed_bytes = 2 * max(own_bytes[node] + held_bytes[node] for node in own_bytes)
    if needed_bytes > budget:
        option_value = mib_text(needed_bytes).replace(" MiB", "M")
        over_budget = (
            f"it needs {mib_text(needed_bytes)} on a node, and its budget is {mib_text(budget)}; start the "
            f"job with --mirror {option_value} or more"
        )
        problems.insert(0, over_budget)
    return MirrorState(
        problem=problems[0] if problems else "",
        budget_bytes=budget,
        needed_bytes=needed_bytes,
        used_bytes=max(tree["used_bytes"] for tree in trees),
        every_steps=max(tree["every"] for tree in trees),
        most_steps_again=max(tree["most_again"] for tree in trees),
        stall_seconds=max(tree["stall_s"] for tree in trees),
    )
