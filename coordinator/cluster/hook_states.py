"""Asks a job's nodes what its same-step hooks say: for `recover`, `ps` and the status page."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import Cluster, ask_each
from cw_snapshot.coordinator.protocol.messages.same_step import STATUS, HookAnswer, HookQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity

_REFUSED = "same-step-refused"


def hook_states(job: ClusterJob, cluster: Cluster) -> dict[int, HookAnswer | CwError]:
    """Return each tree's answer, or why its node gives none."""
    with cluster.connect(list(dict.fromkeys(job.nodes))) as clients:
        asked = {t: (clients[node], HookQuestion(job=job.id, tree=t)) for t, node in enumerate(job.nodes)}
        return ask_each(STATUS, asked, only_reads=True)


def note_refusal(jobs: ClusterJobStore, job: ClusterJob, why: str) -> None:
    """Keep a warning in the record of a job that was rolled back after a refused replay. Its restored hooks
    know nothing of that, and what they have refused once, they will probably refuse again.
    """
    what, fix = "its last replay was refused", "remove the cause, and check with `drill --same-step`"
    refused = Finding(_REFUSED, Severity.WARNING, what, why, fix)
    jobs.update(job, start_findings=[*job.start_findings, refused.to_json()])


def readiness(job: ClusterJob, cluster: Cluster) -> str:
    """Return "ready" if a recovery of the job can skip steps, and otherwise why not."""
    for tree, state in hook_states(job, cluster).items():
        why = state.message if isinstance(state, CwError) else state["refusal"] or state["obstacle"]
        if why:
            return f"not ready on {job.nodes[tree]}: {why}"
    refusals = (one for one in job.start_findings if one.get("code") == _REFUSED)
    return next((f"in doubt: {one['what']}: {one['evidence']}" for one in refusals), "ready")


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
