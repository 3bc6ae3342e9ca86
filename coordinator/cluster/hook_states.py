"""Asks a job's nodes what its same-step hooks say: for `recover`, `ps` and the status page.

The hook runs inside each rank and keeps a journal of its steps. After a node's death, restored ranks replay
the journal, skip the computing where they can, and get the newest state from a replica on another node or
from the mirror. Fingerprints of the tensors show which ranks are replicas (docs/internals/same-step.md).

The mirror is an optional copy of each rank's state in another node's memory. A replay ends with a check of
its result, the proof. If a rank refuses the replay, the job is only rolled back to its snapshot.

`readiness` calls a job ready if, in this order:

1. every tree answers, and reports neither a refusal nor an obstacle;
2. every tree is past its first steps and its last replay's proof, and reports no doubt;
3. every rank's journal and state would survive the death of its node;
4. the job's record notes no refused replay.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.mirror_states import MirrorState, mirror_state
from cw_snapshot.coordinator.protocol.messages.same_step import (
    STATUS,
    FingerprintsWanted,
    HookAnswer,
    HookQuestion,
)
from cw_snapshot.coordinator.protocol.wire.remote_errors import message_without_node
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import (
    UNWATCHED_STEPS,
    LiveRank,
    all_groups_span_nodes,
    tensor_without_replica,
    unmirrored_rank,
)
from cw_snapshot.snapshot.findings import Finding, Severity

READY = "ready"
_REFUSED = "same-step-refused"


@dataclass(frozen=True)
class Readiness:
    """What a recovery would do if a node of the job died now."""

    verdict: str
    """`ready` if it would lose no step, whichever node dies; otherwise why not."""
    skippable_steps: int | None = None
    """How many steps it would skip and not compute. None unless it is ready."""
    steps_since_take: int | None = None
    """None also before the first take."""
    mirror: MirrorState | None = None
    tolerant: bool | None = None
    """Whether its proof has a tolerance. None unless it is ready and its hooks could have one."""
    blames_mirror: bool = False
    """Whether the mirror's problem is a reason why the job is not ready, and so is part of the verdict."""


def hook_states(
    job: ClusterJob, cluster: Cluster, fingerprints: FingerprintsWanted | None = None
) -> dict[int, HookAnswer | CwError]:
    """Return each tree's answer, or why its node gives none."""
    with cluster.connect(list(dict.fromkeys(job.nodes))) as clients:
        questions = {
            tree: (clients[node], HookQuestion(job=job.id, tree=tree)) for tree, node in enumerate(job.nodes)
        }
        if fingerprints:
            for _, question in questions.values():
                question["fingerprints"] = fingerprints
        return ask_each(STATUS, questions, only_reads=True)


def note_refusal(jobs: ClusterJobStore, job: ClusterJob, why: str) -> None:
    """Keep a warning in the record of a job that was rolled back after a refused replay. Its restored hooks
    know nothing of that, and what they have refused once, they will probably refuse again.
    """
    what = "its last same-step replay was refused"
    fix = "remove the cause, and check with `drill --same-step`"
    refused = Finding(_REFUSED, Severity.WARNING, what, why, fix)
    jobs.update(job, start_findings=[*job.start_findings, refused.to_json()])


class _NotReadyError(Exception):
    def __init__(self, node: str, why: str, *, blames_mirror: bool = False) -> None:
        self.problem = f"on {node}: {why}"
        super().__init__(f"not ready {self.problem}")
        self.blames_mirror = blames_mirror


def readiness(job: ClusterJob, cluster: Cluster) -> Readiness:
    """Plan for the death of each node beforehand, from the running ranks' fingerprints and the mirror."""
    mirror = mirror_state(job, cluster)
    return replace(_readiness(job, cluster, mirror), mirror=mirror)


def _readiness(job: ClusterJob, cluster: Cluster, mirror: MirrorState | None) -> Readiness:
    try:
        states = _unobstructed_states(job, cluster)
        _check_each_tree(job, states)
        _check_state_survives(job, cluster, states, mirror)
    except _NotReadyError as error:
        # A node that does not answer, for example, fails the hook's question and the mirror's alike.
        is_mirrors_too = mirror is not None and mirror.problem == error.problem
        return Readiness(str(error), blames_mirror=error.blames_mirror or is_mirrors_too)
    for finding in job.start_findings:
        if finding.get("code") == _REFUSED:
            return Readiness(f"in doubt: {finding['what']}: {finding['evidence']}")

    # A replay can skip only the steps after all of these: the last take (`taken_at`, 0 if there was none),
    # the last step that a hook can't skip (`last_stop`), the steps before the journal begins, and the job's
    # first steps.
    step = min(state["step"] for state in states)
    taken_at = max(state["taken_at"] for state in states)
    last_unskippable_step = max(max(state["last_stop"], state["journal_from"] - 1) for state in states)
    skippable = max(0, step - max(last_unskippable_step, taken_at, UNWATCHED_STEPS))
    tolerant_by_tree = [state.get("tolerant") for state in states]
    tolerant = None if None in tolerant_by_tree else any(tolerant_by_tree)
    steps_since_take = max(0, step - taken_at) if taken_at else None
    return Readiness(READY, skippable, steps_since_take, tolerant=tolerant)


def _unobstructed_states(
    job: ClusterJob, cluster: Cluster, fingerprints: FingerprintsWanted | None = None
) -> list[HookAnswer]:
    """Return each tree's answer. Raise `_NotReadyError` if a tree is silent or reports a problem."""
    states = []
    for tree, state in sorted(hook_states(job, cluster, fingerprints).items()):
        if isinstance(state, CwError):
            raise _NotReadyError(job.nodes[tree], message_without_node(state))
        why = state["refusal"] or state["obstacle"]
        if why:
            raise _NotReadyError(job.nodes[tree], why)
        states.append(state)
    return states


def _check_each_tree(job: ClusterJob, states: Sequence[HookAnswer]) -> None:
    """Check what each tree knows by itself."""
    for node, state in zip(job.nodes, states, strict=True):
        if {"skipping", "proving"}.intersection(state.get("phases", ())):
            raise _NotReadyError(node, "its last replay is not proven yet")
        doubt = state.get("doubt")
        if doubt:
            raise _NotReadyError(node, doubt)
        if state["step"] <= UNWATCHED_STEPS:
            raise _NotReadyError(node, f"its first {UNWATCHED_STEPS} steps can't be skipped")


def _check_state_survives(
    job: ClusterJob, cluster: Cluster, states: Sequence[HookAnswer], mirror: MirrorState | None
) -> None:
    """Check that each rank's journal and state are on another node: in the mirror, or else as a replica."""
    mirror_works = mirror and not mirror.problem
    for node, state in zip(job.nodes, states, strict=True):
        # A replay must end with a skipped step. With a mirror, each rank checks that itself for its copy.
        if state["last_stop"] >= state["step"] and not mirror_works:
            raise _NotReadyError(node, f"its last step can't be skipped: {state['why_last_stop']}")

    # First ask for only one digest of each rank (`whole` is False). Ranks with the same digest form a group.
    step = min(state["step"] for state in states)
    ranks = _live_ranks(job, _unobstructed_states(job, cluster, {"step": step, "whole": False}))
    exposed_rank = unmirrored_rank(ranks)
    if exposed_rank:
        why = (
            f"the only copy of the journal of rank {exposed_rank.rank} is on that rank's own node, which has "
            "most of the ranks"
        )
        raise _NotReadyError(exposed_rank.node, why)
    if mirror_works or all_groups_span_nodes(ranks):
        return

    # Some group of identical ranks is on one node only. Each of its tensors may still have a replica.
    states = _unobstructed_states(job, cluster, {"step": step, "whole": True})
    groups = {
        group: fingerprints
        for state in states
        for group, fingerprints in state.get("fingerprints", {}).items()
    }
    unreplicated = tensor_without_replica(
        _live_ranks(job, states), {group: fingerprints["prints"] for group, fingerprints in groups.items()}
    )
    if unreplicated:
        rank, position = unreplicated
        names = groups[rank.group]["names"]
        name = names[position] if position < len(names) else f"tensor {position}"
        why = f"no other node has a replica of the state of {name} on rank {rank.rank}"
        if mirror:
            why += f", and the mirror is off: {mirror.problem}"
        raise _NotReadyError(rank.node, why, blames_mirror=mirror is not None)


def _live_ranks(job: ClusterJob, states: Sequence[HookAnswer]) -> list[LiveRank]:
    # The containers of a job on one node can still die one at a time.
    places = job.nodes if len(set(job.nodes)) > 1 else [f"tree {tree}" for tree in range(len(job.nodes))]
    return [
        LiveRank(rank_state["rank"], place, rank_state["mirrors"], rank_state["group"])
        for place, state in zip(places, states, strict=True)
        for rank_state in state.get("groups", ())
    ]


def policy_view(job: ClusterJob, cluster: Cluster) -> tuple[bool, str]:
    """Return two facts for a policy:

    - whether a step since the last take can't be skipped, so that a new take would shorten a recovery;
    - why a recovery could skip no step at all, or "".

    A policy asks this at each poll, so only the first tree is asked. Its rank 0 saves the checkpoints.
    """
    state = hook_states(replace(job, nodes=job.nodes[:1]), cluster)[0]
    if isinstance(state, CwError) or not state["ranks"]:
        return False, ""
    has_unskippable_step_since_take = not state["obstacle"] and 0 < state["taken_at"] < state["last_stop"]
    return has_unskippable_step_since_take, state["obstacle"]


def refusing_trees(job: ClusterJob, cluster: Cluster) -> list[int]:
    """Return the trees whose replay has failed. The job then needs a rollback, though all nodes live."""
    states = hook_states(job, cluster)
    return [tree for tree, state in states.items() if not isinstance(state, CwError) and state["refusal"]]
