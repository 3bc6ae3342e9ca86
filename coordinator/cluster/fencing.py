"""Keeps out a command that has lost its hold on a job, and checks a local copy of a job's record.

Both use epochs. An epoch is a number that rises with each command that holds the job in the cluster store.

A node keeps for each job a fence: the highest epoch with which a command has started, restored, migrated or
ended the job, or has asked about it before doing so. It refuses lower ones. Takes don't raise it.

While the cluster store is unreachable (`jobs.outage`), commands read this machine's copy of the job's record.
A fence above the copy's epoch shows that another command has changed the job since.
`stop` must work while another command has the job, so it takes `JOB.lock` only for a moment, to get an epoch.
If the job is busy, `stop` sends no epoch, and ends whatever runs under that id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode


class RecordUnconfirmedError(CwError):
    """The cluster store is unreachable, and this machine's own record of job {job} does not match what the
    nodes report.

    Fix: bring the cluster store back, or run the command on the machine that last started, restored or
    migrated the job.
    """

    code = "record-unconfirmed"
    exit_code = ExitCode.UNREACHABLE


def _describe(
    job: str, cluster: Cluster, nodes: Iterable[str], epoch: int, limit: timedelta
) -> dict[str, wire.NodeFacts]:
    with cluster.connect([node for node in nodes if node in cluster.nodes]) as clients:
        calls = {node: client.describe_call(job, limit, epoch) for node, client in clients.items()}
        return {node: facts for node, facts in ask_all(calls).items() if not isinstance(facts, CwError)}


def fence_nodes(
    jobs: ClusterJobStore, job: str, cluster: Cluster, nodes: Iterable[str], limit: timedelta = CALL_TIMEOUT
) -> int:
    """Make those of the nodes that answer refuse the job's earlier holders. Return the epoch with which the
    caller, who holds the job, may end its trees there; 0 without a shared store.

    :raises HoldLostError: the caller is an earlier holder itself.
    """
    epoch = jobs.epoch(job)
    if not epoch:
        return 0
    answers = _describe(job, cluster, nodes, epoch, limit)
    return jobs.confirm(job, max((facts.fence for facts in answers.values()), default=0))


def doubt_about_copy(
    jobs: ClusterJobStore, job: ClusterJob, trees: Mapping[int, wire.JobFacts | CwError], cluster: Cluster
) -> RecordUnconfirmedError | None:
    """Check a job's record against its nodes, if the store is unreachable and the record is a local copy.
    Return an error if a node contradicts the record, and otherwise None.

    :param trees: what the job's nodes report about its trees.
    """
    outage = jobs.outage(job.id)
    if outage is None:
        return None
    facts_by_tree = {tree: facts for tree, facts in trees.items() if not isinstance(facts, CwError)}
    contradicting_nodes = {
        job.nodes[tree] for tree, facts in facts_by_tree.items() if facts.incarnation != job.incarnation
    }
    epoch = jobs.recorded_epoch(job.id)
    answering = [job.nodes[tree] for tree in facts_by_tree]
    node_facts = _describe(job.id, cluster, answering, epoch=0, limit=CALL_TIMEOUT)
    contradicting_nodes |= {node for node, facts in node_facts.items() if facts.fence > epoch}
    if not contradicting_nodes:
        return None
    why = (
        f"{nodes_text(sorted(contradicting_nodes))}: another command has changed the job "
        "since this machine read its record"
    )
    return RecordUnconfirmedError(job=job.id, evidence=[outage.message, why])


def trees_of_copy(
    jobs: ClusterJobStore, job: ClusterJob, trees: dict[int, wire.JobFacts | CwError], cluster: Cluster
) -> dict[int, wire.JobFacts | CwError]:
    """Return the states of a job's trees, with an error for each that a local copy can't account for.

    A tree that was killed may have been migrated or restored elsewhere, which only the store knows.
    """
    outage = jobs.outage(job.id)
    if outage is None:
        return trees
    doubt = doubt_about_copy(jobs, job, trees, cluster)
    if doubt:
        return dict.fromkeys(trees, doubt)

    def needs_no_store(facts: wire.JobFacts | CwError) -> bool:
        if isinstance(facts, CwError) or facts.state == wire.JobFacts.RUNNING:
            return True
        if job.stop_asked:
            return True
        has_clean_status = facts.exit_code + facts.signal == 0
        return facts.state == wire.JobFacts.ENDED and has_clean_status

    unexplained_trees = [tree for tree, facts in trees.items() if not needs_no_store(facts)]
    if not unexplained_trees:
        return trees
    nodes = dict.fromkeys(job.nodes[tree] for tree in unexplained_trees)
    why = f"the job no longer runs on {nodes_text(nodes)}"
    return trees | dict.fromkeys(
        unexplained_trees, RecordUnconfirmedError(job=job.id, evidence=[outage.message, why])
    )
