"""Asks a job's nodes what its same-step hooks say: for `recover`, `ps` and the status page."""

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
    """How many steps it would skip and not compute. None unless it is ready and its hooks tell that."""
    steps_since_take: int | None = None
    """None also before the first take."""
    mirror: MirrorState | None = None
    tolerant: bool | None = None
    """Whether its proof has a tolerance. None unless it is ready and its hooks could have one."""


def hook_states(
    job: ClusterJob, cluster: Cluster, fingerprints: FingerprintsWanted | None = None
) -> dict[int, HookAnswer | CwError]:
    """Return each tree's answer, or why its node gives none."""
    with cluster.connect(list(dict.fromkeys(job.nodes))) as clients:
        asked = {t: (clients[node], HookQuestion(job=job.id, tree=t)) for t, node in enumerate(job.nodes)}
        if fingerprints:
            for _, question in asked.values():
                question["fingerprints"] = fingerprints
        return ask_each(STATUS, asked, only_reads=True)


def note_refusal(jobs: ClusterJobStore, job: ClusterJob, why: str) -> None:
    """Keep a warning in the record of a job that was rolled back after a refused replay. Its restored hooks
    know nothing of that, and what they have refused once, they will probably refuse again.
    """
    what = "its last same-step replay was refused"
    fix = "remove the cause, and check with `drill --same-step`"
    refused = Finding(_REFUSED, Severity.WARNING, what, why, fix)
    jobs.update(job, start_findings=[*job.start_findings, refused.to_json()])


class _NotReadyError(Exception):
    def __init__(self, node: str, why: str) -> None:
        super().__init__(f"not ready on {node}: {why}")


def readiness(job: ClusterJob, cluster: Cluster) -> Readiness:
    """Plan for the death of each node beforehand, from the running ranks' fingerprints and the mirror."""
    mirror = mirror_state(job, cluster)
    return replace(_readiness(job, cluster, mirror), mirror=mirror)


def _readiness(job: ClusterJob, cluster: Cluster, mirror: MirrorState | None) -> Readiness:
    try:
        states = _unobstructed_states(job, cluster)
        # Hooks of older releases have neither fingerprints nor the length of their journals to give.
        is_known = all("journal_from" in state for state in states)
        if is_known:
            _check_each_tree(job, states)
            _check_state_survives(job, cluster, states, mirror)
    except _NotReadyError as error:
        return Readiness(str(error))
    for finding in job.start_findings:
        if finding.get("code") == _REFUSED:
            return Readiness(f"in doubt: {finding['what']}: {finding['evidence']}")
    if not is_known:
        return Readiness(READY)
    step = min(state["step"] for state in states)
    taken_at = max(state["taken_at"] for state in states)
    computed = max(max(state["last_stop"], state["journal_from"] - 1) for state in states)
    skippable = max(0, step - max(computed, taken_at, UNWATCHED_STEPS))
    of_trees = [state.get("tolerant") for state in states]
    tolerant = None if None in of_trees else any(of_trees)
    return Readiness(READY, skippable, max(0, step - taken_at) if taken_at else None, tolerant=tolerant)


def _unobstructed_states(
    job: ClusterJob, cluster: Cluster, fingerprints: FingerprintsWanted | None = None
) -> list[HookAnswer]:
    states = []
    for tree, state in sorted(hook_states(job, cluster, fingerprints).items()):
        if isinstance(state, CwError):
            raise _NotReadyError(job.nodes[tree], state.message)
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
    for node, state in zip(job.nodes, states, strict=True):
        # A replay must end with a skipped step. Under a mirror, each rank checks that for its version.
        if state["last_stop"] >= state["step"] and not (mirror and not mirror.problem):
            raise _NotReadyError(node, f"its last step can't be skipped: {state['why_last_stop']}")
    step = min(state["step"] for state in states)
    ranks = _live_ranks(job, _unobstructed_states(job, cluster, {"step": step, "whole": False}))
    alone = unmirrored_rank(ranks)
    if alone:
        why = (
            f"the only copy of the journal of rank {alone.rank} is on that rank's own node, which has most "
            "of the ranks"
        )
        raise _NotReadyError(alone.node, why)
    if (mirror and not mirror.problem) or all_groups_span_nodes(ranks):
        return
    states = _unobstructed_states(job, cluster, {"step": step, "whole": True})
    groups = {group: found for state in states for group, found in state.get("fingerprints", {}).items()}
    lacking = tensor_without_replica(
        _live_ranks(job, states), {group: one["prints"] for group, one in groups.items()}
    )
    if lacking:
        rank, position = lacking
        names = groups[rank.group]["names"]
        name = names[position] if position < len(names) else f"tensor {position}"
        why = f"no other node has a replica of the state of {name} on rank {rank.rank}"
        raise _NotReadyError(rank.node, f"{why}, and the mirror is off: {mirror.problem}" if mirror else why)


def _live_ranks(job: ClusterJob, states: Sequence[HookAnswer]) -> list[LiveRank]:
    # The containers of a job on one node can still die one at a time.
    places = job.nodes if len(set(job.nodes)) > 1 else [f"tree {tree}" for tree in range(len(job.nodes))]
    return [
        LiveRank(one["rank"], place, one["mirrors"], one["group"])
        for place, state in zip(places, states, strict=True)
        for one in state.get("groups", ())
    ]


def policy_view(job: ClusterJob, cluster: Cluster) -> tuple[bool, str]:
    """Return whether a take would now spare a recovery from computing steps, and why a job that has begun to
    train could skip none.

    A policy asks this at each poll, so only the first tree is asked. Its rank 0 saves the checkpoints.
    """
    state = hook_states(replace(job, nodes=job.nodes[:1]), cluster)[0]
    if isinstance(state, CwError) or not state["ranks"]:
        return False, ""
    return not state["obstacle"] and 0 < state["taken_at"] < state["last_stop"], state["obstacle"]


def refusing_trees(job: ClusterJob, cluster: Cluster) -> list[int]:
    """Return the trees whose replay has failed. The job then needs a rollback, though all nodes live."""
    states = hook_states(job, cluster)
    return [tree for tree, state in states.items() if not isinstance(state, CwError) and state["refusal"]]
