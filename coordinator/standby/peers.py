"""Communication with the agents of the other nodes of a standby's job."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster, answers_of, ask_all
from cw_snapshot.coordinator.cluster.jobs import (
    ClusterJobRunsError,
    describe_nodes,
    describe_nodes_patiently,
    nodes_that_may_run,
    vacant_nodes,
)
from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.standbys import standbys_in
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult, probe
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.errors import NodesMayRunJobError
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts
from cw_snapshot.coordinator.standby.silent_nodes import SilentNodes
from cw_snapshot.errors import CwError
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError


def _cluster(caller: StandbyClient) -> Cluster:
    """Load the cluster file. It is read each time, because nodes come and go while containers wait."""
    assert caller.settings.cluster is not None
    return Cluster.load(caller.settings.cluster)


def _responding(answers: Mapping[str, wire.NodeFacts | CwError]) -> dict[str, wire.NodeFacts]:
    return {node: facts for node, facts in answers.items() if not isinstance(facts, CwError)}


def find_remote_standbys(
    caller: StandbyClient,
    silence: SilentNodes,
    pod_hosts: PodHosts | None = None,
    lease: LeaseStatus | None = None,
) -> tuple[list[Standby], list[str]]:
    """Return the job's waiting standbys on other nodes, and the unreachable nodes that count as dead.

    :param lease: the job's lease, if its end counts as proof of death.
    :raises ClusterJobRunsError: the job still runs on some node.
    :raises NodesMayRunJobError, PodNodeSilentError: it may still run on an unreachable node.
    """
    cluster = _cluster(caller)
    awake = _responding(describe_nodes_patiently(caller.job, cluster, [caller.node])[0])
    running = [node for node, facts in awake.items() if caller.job in facts.running_jobs]
    seen = [] if pod_hosts or caller.request.spare else _last_seen_on(caller, awake, running)
    if running:
        raise ClusterJobRunsError(job=caller.job, nodes=", ".join(running))
    if pod_hosts:  # also those whose agent has left the cluster file
        absent = [node for node in pod_hosts.nodes if node not in awake]
        pod_hosts.require_dead(without_proof(caller, absent), caller.node)
    silent = [node for node in cluster.nodes if node not in awake]
    unproven = without_proof(caller, silent, lease)
    if unproven and not pod_hosts and caller.requires_proof:
        _require_proof(caller, unproven, lease)
    signs = answers_of(ask_all({n: partial(probe, cluster.nodes[n]) for n in unproven}))
    for node in pod_hosts.nodes if pod_hosts else ():
        if signs.get(node) is ProbeResult.NONE:  # Kubernetes has just said that it is dead
            del signs[node]
    hosts = _hosts(caller) if ProbeResult.REFUSES in signs.values() else ()
    if doubts := silence.reasons_to_wait(signs, hosts, time.monotonic()):
        raise NodesMayRunJobError(job=caller.job, evidence=doubts)
    if doubted := [node for node in seen if node in signs]:
        why = "this container has seen the job there, and goes on only once it is marked as fenced"
        raise NodesMayRunJobError(job=caller.job, evidence=[f"{node}: {why}" for node in doubted])
    return standbys_in({node: facts for node, facts in awake.items() if node != caller.node}), silent


def _require_proof(caller: StandbyClient, unproven: Sequence[str], lease: LeaseStatus | None) -> None:
    """Check that none of these silent nodes may run the job.

    Only a record in a shared store rules a node out. A snapshot does not: the job may have moved since.

    :raises NodesMayRunJobError: one may.
    """
    jobs = caller.records.cluster
    if jobs.shared and not caller.alone:
        hosts = nodes_that_may_run(jobs, jobs.find(caller.job))
        unproven = unproven if jobs.outage(caller.job) else [node for node in unproven if node in hosts]
    why = "it is silent, and this container goes on only once it is marked as fenced"
    if lease and lease.left:
        why += ", or the job's lease has run out there"
    if unproven:
        raise NodesMayRunJobError(job=caller.job, evidence=[f"{node}: {why}" for node in unproven])


def _last_seen_on(caller: StandbyClient, awake: Collection[str], running: Sequence[str]) -> list[str]:
    """Note and return the nodes that ran the job when they last answered this standby. A container that has
    waited beside the job, as for a migration, does not show that a scheduler has given them up.
    """
    before = caller.standbys.hosts(caller.key)
    if (seen := sorted({*running, *(node for node in before if node not in awake)})) != before:
        caller.standbys.remember_hosts(caller.key, seen)
    return seen


def require_off(caller: StandbyClient, silent: Sequence[str], lease: LeaseStatus | None) -> None:
    """Check, before a spare gets a tree, that the job's silent nodes are known to be off. A spare has waited
    all along: unlike a new container, it does not show that a scheduler has given those nodes up.

    :raises NodesMayRunJobError: one is not.
    """
    hosts = _hosts(caller) | set(caller.standbys.hosts(caller.key)) if silent else set()
    if doubted := without_proof(caller, [node for node in silent if node in hosts], lease):
        why = [f"{node}: a spare takes its place only once it is marked as fenced" for node in doubted]
        raise NodesMayRunJobError(job=caller.job, evidence=why)


def without_proof(caller: StandbyClient, nodes: Sequence[str], lease: LeaseStatus | None = None) -> list[str]:
    """Return those of these silent nodes that neither a mark nor the end of the job's lease proves dead."""
    if not nodes:
        return []
    marks, cluster = Membership.of(caller.settings).marks, _cluster(caller)
    return [n for n in nodes if not (marks.is_off(n) or (lease and lease.has_run_out_on(n, cluster)))]


def _hosts(caller: StandbyClient) -> set[str]:
    """Return the nodes that the job ran on, according to our record and its newest snapshot."""
    known, repository = caller.records.cluster.find(caller.job), open_repository(caller.settings)
    hosts = set(known.may_run_on if known else ())
    for ref in repository.list_snapshots(caller.job)[-1:]:
        with suppress(IntegrityError, SnapshotNotFoundError):
            hosts.update(one.node for one in repository.read_commit(ref).nodes)
    return hosts


def still_occupied(caller: StandbyClient, nodes: Sequence[str]) -> set[str]:
    """Return those of these nodes that don't say that the job has ended there."""
    return set(nodes) - set(vacant_nodes(caller.job, _cluster(caller).only(nodes)))


def send_decision(caller: StandbyClient, others: Sequence[Standby], decision: Mapping[str, Any]) -> None:
    """Send the decision of tree 0's standby to the job's other standbys: to start the job from the beginning,
    or the error that keeps it from running.
    """
    with _cluster(caller).connect([one.node for one in others]) as clients:
        answers_of(ask_all({s.tree: partial(clients[s.node].answer, s.target.key, decision) for s in others}))


def forward_notice(caller: StandbyClient) -> bool:
    """Forward a preemption notice to the standby of tree 0. Return False if no reachable node has
    that tree.
    """
    cluster = _cluster(caller)

    def with_first_tree(answers: Mapping[str, wire.NodeFacts | CwError]) -> list[str]:
        return [node for node, facts in _responding(answers).items() if 0 in facts.running_trees]

    # Some other slow node must not use up the grace time.
    first_nodes = with_first_tree(describe_nodes(caller.job, cluster, [caller.node]))
    first_nodes = first_nodes or with_first_tree(describe_nodes_patiently(caller.job, cluster)[0])
    with cluster.connect(first_nodes) as clients:
        for client in clients.values():
            client.notice(caller.job)
    return bool(first_nodes)
