"""Communication with the agents of the other nodes of a standby's job.

A survey asks all nodes about the job. Standbys share their surveys through one agent, the arbiter
(`shared_survey.py`). In a large cluster the calls go through relays, agents that forward them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster import agents, mirrors
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all, ask_each
from cw_snapshot.coordinator.cluster.jobs import (
    ClusterJobRunsError,
    describe_nodes,
    describe_nodes_patiently,
    vacant_nodes,
)
from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.silence import SilentNodes
from cw_snapshot.coordinator.cluster.shared_survey import SharedSurvey
from cw_snapshot.coordinator.cluster.standbys import standbys_in
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.surveys import WAKE, NoticeSummary, WakeQuestion
from cw_snapshot.coordinator.protocol.messages.topics import (
    CONTAINERS,
    RELEASE_SIGNAL,
    ContainerTreesAnswer,
    JobQuestion,
    TreeQuestion,
)
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts
from cw_snapshot.coordinator.standby.restart_proof import RestartProof
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.jobs.standbys import StandbyDecision


def cluster_of(caller: StandbyClient) -> Cluster:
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

    :param silence: remembers from call to call for how long each node has been silent.
    :param pod_hosts: for a job in pods, the nodes that may run it according to the cluster store.
    :param lease: the job's lease, if its end counts as proof of death.
    :raises ClusterJobRunsError: the job still runs on some node.
    :raises JobBeingRestoredError: another container is restoring it, and it has a lease.
    :raises NodesMayRunJobError, PodNodeSilentError: it may still run on an unreachable node.
    """
    cluster = cluster_of(caller)
    answers, _ = describe_nodes_patiently(caller.job, cluster, [caller.node])
    awake = _responding(answers)
    running = [node for node, facts in awake.items() if caller.job in facts.running_jobs]
    last_hosts = [] if pod_hosts or caller.request.spare else _last_seen_on(caller, awake, running)
    if running:
        raise ClusterJobRunsError(job=caller.job, nodes=nodes_text(running))

    restores = [operation for facts in awake.values() for operation in facts.restores]
    # The caller would go on to end the lease. If it is that restore's lease, the restored job would die.
    if lease and restores:
        raise JobBeingRestoredError(job=caller.job, operation=restores[0])

    # Otherwise only some of the job's containers would get our decision.
    refuse_other_versions({node: facts for node, facts in awake.items() if facts.standbys})

    silent = [node for node in cluster.nodes if node not in awake]
    RestartProof(caller, cluster, lease).require(awake, silence, pod_hosts, last_hosts)
    return standbys_in({node: facts for node, facts in awake.items() if node != caller.node}), silent


def _last_seen_on(caller: StandbyClient, awake: Collection[str], running: Sequence[str]) -> list[str]:
    """Note and return the nodes that ran the job when they last answered this standby. A container that has
    waited beside the job, as for a migration, does not show that a scheduler has given them up.
    """
    previous_hosts = caller.standbys.hosts(caller.key)
    hosts = sorted({*running, *(node for node in previous_hosts if node not in awake)})
    if hosts != previous_hosts:
        caller.standbys.remember_hosts(caller.key, hosts)
    return hosts


def restart_proof(caller: StandbyClient, lease: LeaseStatus | None = None) -> RestartProof:
    return RestartProof(caller, cluster_of(caller), lease)


def still_occupied(caller: StandbyClient, nodes: Sequence[str]) -> set[str]:
    """Return those of these nodes that don't say that the job has ended there."""
    return set(nodes) - set(vacant_nodes(caller.job, cluster_of(caller).only(nodes)))


def running_trees(caller: StandbyClient) -> list[tuple[int, str]]:
    """Return each running tree of the job with its node, in order. Silent nodes are left out."""
    awake = _responding(describe_nodes(caller.job, cluster_of(caller), [caller.node]))
    return sorted((tree, node) for node, facts in awake.items() for tree in facts.running_trees)


def has_large_job(caller: StandbyClient) -> bool:
    """Return whether the job is large enough for relays, so that each survey of it delays a restore."""
    return caller.request.trees > agents.DIRECT_NODES


def container_answers(job: str, cluster: Cluster, nodes: Collection[str]) -> dict[str, ContainerTreesAnswer]:
    """Ask a few nodes for a job's containers. Silent nodes are left out."""
    with cluster.connect([node for node in nodes if node in cluster.nodes]) as clients:
        questions = {node: (client, JobQuestion(job=job)) for node, client in clients.items()}
        answers = ask_each(CONTAINERS, questions, deadlines.SILENCE, only_reads=True)
    return {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}


def can_skip_survey(caller: StandbyClient, cluster: Cluster) -> bool:
    """Return whether the job is large, and is being restored on this node.

    A survey would find only that. It would burden the relays and the arbiter throughout the restore.
    """
    if not (has_large_job(caller) and caller.is_busy()):
        return False
    this_node = cluster.only([caller.node])
    answers = describe_nodes(caller.job, this_node, list(this_node.nodes))
    return any(facts.restores for facts in _responding(answers).values())


def set_up_mirror(caller: StandbyClient, job: ClusterJob, *, check_budget: bool) -> None:
    """Set up the mirror of a job that is about to start.

    :raises CwError: a node is silent or refuses.
    """
    mirrors.set_up(job, cluster_of(caller), check_budget=check_budget)


def zone_of_node(caller: StandbyClient) -> str:
    return cluster_of(caller).zones.get(caller.node, "")


def send_decision(caller: StandbyClient, others: Sequence[Standby], decision: StandbyDecision) -> None:
    """Send the decision of tree 0's standby to the job's other standbys: to start the job from the beginning,
    or the error that keeps it from running.
    """
    with cluster_of(caller).connect([standby.node for standby in others]) as clients:
        answers_of(
            ask_all(
                {
                    standby.tree: clients[standby.node].answer_call(standby.target.key, decision)
                    for standby in others
                }
            )
        )


def wake(caller: StandbyClient, place: str) -> None:
    """End the pause of another waiting standby. If that fails, it looks at the job a few seconds later."""
    node, _, key = place.rpartition("/")
    if place != caller.place:
        with dropping(CwError), cluster_of(caller).connect([node]) as clients:
            clients[node].ask(WAKE, WakeQuestion(standby=key), deadlines.PROBE)


def release_signals(caller: StandbyClient, limit: timedelta) -> bool:
    """Have the other pods of a saved run deliver the stop signals that they hold. Return whether all have.

    :raises CwError: the job's nodes are not known.
    """
    record = caller.records.cluster.find(caller.job)
    if record is None:
        return False
    others = {tree: node for tree, node in enumerate(record.nodes) if tree != caller.tree}
    with cluster_of(caller).connect(list(others.values())) as clients:
        questions = {
            tree: (clients[node], TreeQuestion(job=caller.job, tree=tree)) for tree, node in others.items()
        }
        answers = ask_each(RELEASE_SIGNAL, questions, limit, only_reads=True)
    return not any(isinstance(answer, CwError) for answer in answers.values())


def forward_notice(caller: StandbyClient, shared: SharedSurvey[NoticeSummary], pause: float) -> bool:
    """Return whether this standby or another has just forwarded a preemption notice to that of tree 0.

    :param pause: the seconds until the next try.
    """
    cluster = cluster_of(caller)
    summary = shared.look(cluster, partial(_notify_first_tree, caller, cluster), pause)
    return bool(summary and summary["forwarded"])


def _notify_first_tree(caller: StandbyClient, cluster: Cluster) -> NoticeSummary:
    def with_first_tree(answers: Mapping[str, wire.NodeFacts | CwError]) -> list[str]:
        return [node for node, facts in _responding(answers).items() if 0 in facts.running_trees]

    # Ask with a short timeout first: some other slow node must not use up the grace time.
    first_nodes = with_first_tree(describe_nodes(caller.job, cluster, [caller.node]))
    if not first_nodes:
        patient_answers, _ = describe_nodes_patiently(caller.job, cluster)
        first_nodes = with_first_tree(patient_answers)
    with cluster.connect(first_nodes) as clients:
        for client in clients.values():
            client.notice(caller.job)
    return NoticeSummary(forwarded=bool(first_nodes))
