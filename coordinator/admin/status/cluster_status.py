"""Asks all nodes how they and their jobs are, for the status page, `cluster status`, `cluster nodes`, `ps`
and the metrics. They all ask through this module, so that they agree. Changes nothing. Imports gRPC.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.admin.status.outages import (
    JobAnswers,
    NodeCondition,
    NodeOverview,
    OutageReport,
    assess_outage,
    should_run,
    versions_of,
)
from cw_snapshot.coordinator.admin.status.remote_status import JOBS_AT_ONCE, describe_error
from cw_snapshot.coordinator.admin.status.risk import JobLoss, JobOverview
from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.cluster.connections.reachability import for_each_job, without_asking
from cw_snapshot.coordinator.cluster.hook_states import READY, readiness
from cw_snapshot.coordinator.cluster.jobs import describe_nodes, findings_of
from cw_snapshot.coordinator.cluster.loss.assessment import assess
from cw_snapshot.coordinator.cluster.loss.node_survey import listed_state, survey_of_answers
from cw_snapshot.coordinator.cluster.loss.running_trees import trees_of_whole_jobs
from cw_snapshot.coordinator.cluster.versions import other_versions
from cw_snapshot.coordinator.cluster.witness_choice import with_witnesses_of
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.witness_health import witness_warnings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult, probe
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.membership import Membership, NodeListing
from cw_snapshot.errors import CwError
from cw_snapshot.errors.versions import VersionDiffersError

TreeAnswers = Mapping[int, wire.JobFacts | CwError]
"""By the number of a job's tree, what its node has said of it, or why the node has not answered."""

_CONDITION_BY_PROBE: dict[object, NodeCondition] = {
    ProbeResult.LISTENS: NodeCondition.BAD_AGENT,
    ProbeResult.REFUSES: NodeCondition.NO_AGENT,
}


def survey(
    settings: Settings, jobs: Sequence[ClusterJob], *, store_usable: bool
) -> Iterator[NodeOverview | JobAnswers | str]:
    """Yield each node of the cluster, warnings, and what the nodes say of each job. Unlike `cw-snapshot ps`,
    this does not commit or abort an interrupted migration that it finds.
    """
    if settings.cluster is None:
        raise NoClusterError()
    cluster = Cluster.load(settings.cluster)
    listing = Membership.of(settings).listing()
    nodes = ask_nodes(listing, cluster)
    running_jobs: set[str] = set()
    for node in nodes.values():
        running_jobs.update(node.jobs)
    running_records = [job for job in jobs if job.id in running_jobs]

    # A silent node can't list its jobs, so they are taken from the records of jobs that run on other nodes.
    silent_nodes = {name: node for name, node in nodes.items() if not (node.answers or node.other_version)}
    for job in running_records:
        for name in silent_nodes.keys() & job.nodes:
            silent_nodes[name].jobs.append(job.id)
    yield from nodes.values()
    versions = versions_of(nodes.values())
    if versions:
        refusal = VersionDiffersError(versions=versions, ours=this_build().version)
        yield f"{refusal.message} Fix: {refusal.fix}"
    if store_usable:  # otherwise the page already says that the store is unreachable
        yield from listing.problems

    # Don't wait for the silent nodes again for each job.
    cluster = without_asking(cluster, {name: node.condition.word for name, node in silent_nodes.items()})
    whole_jobs = trees_of_whole_jobs(running_records, cluster)
    with runtime.thread_pool(JOBS_AT_ONCE) as pool:
        futures = [pool.submit(_job_or_error, job, cluster, nodes, whole_jobs.get(job.id)) for job in jobs]
        for future in runtime.as_completed(futures):
            yield future.result()
    yield from witness_warnings(running_records, cluster)


def find_outages(
    jobs: Sequence[tuple[ClusterJob, TreeAnswers]],
    listing: NodeListing,
    cluster: Cluster,
    *,
    store_usable: bool,
) -> dict[str, OutageReport]:
    """Return the outage of each of these active jobs that is down. No policy's state is read, so a report
    says why the job is down, and not what a policy does about that.

    :param jobs: each with what its nodes have just answered. A dead node is not asked a second time.
    """
    if store_usable:
        silent_nodes: set[str] = set()
        for job, answers in jobs:
            silent_nodes.update(job.nodes[tree] for tree in answers.keys() - _facts_by_tree(answers))
        probe_results = _probe_all(silent_nodes & cluster.nodes.keys(), listing, cluster)
        nodes = _overviews(listing, cluster, jobs={}, failed=probe_results)
    else:  # a job may have moved since this machine has last read its record
        nodes = ask_nodes(listing, cluster)
    answers_by_job = {record.id: answers for record, answers in jobs}

    def assess_job(record: ClusterJob) -> OutageReport | None:
        job = JobOverview(record.id, nodes=list(dict.fromkeys(record.nodes)), should_run=should_run(record))
        _assess_trees(record, answers_by_job[record.id], cluster).apply_to(job)
        return assess_outage(job, nodes, runner=False, store_usable=store_usable)

    outages = for_each_job([record for record, _ in jobs], assess_job)
    return {job: outage for job, outage in outages.items() if outage}


def ask_nodes(listing: NodeListing, cluster: Cluster) -> dict[str, NodeOverview]:
    """Ask every agent at once, and return each node's condition and jobs by its name."""
    answers = describe_nodes("", cluster, ())
    probed = _probe_all(
        [name for name, answer in answers.items() if isinstance(answer, CwError)], listing, cluster
    )
    # These agents may only be slow, so they get the full time.
    listening = [name for name, probe_result in probed.items() if probe_result is ProbeResult.LISTENS]
    if listening:
        answers |= describe_nodes("", cluster.only(listening), listening)
    jobs = {name: answer.running_jobs for name, answer in answers.items() if not isinstance(answer, CwError)}
    failed = {name: probed[name] for name in answers.keys() - jobs.keys()}
    return _with_versions(_overviews(listing, cluster, jobs, failed), other_versions(answers))


def _with_versions(nodes: dict[str, NodeOverview], versions: Mapping[str, str]) -> dict[str, NodeOverview]:
    for name in nodes.keys() & versions.keys():
        nodes[name].condition = NodeCondition.OTHER_VERSION
        nodes[name].other_version = versions[name]
    return nodes


def _probe_all(
    names: Collection[str], listing: NodeListing, cluster: Cluster
) -> dict[str, ProbeResult | CwError]:
    """Probe the ports of agents that have not answered. A node that is marked as off is not waited for."""
    off_nodes = {listed.node for listed in listing.nodes if listed.off}
    probed = ask_all({name: partial(probe, cluster.address(name)) for name in names if name not in off_nodes})
    return {name: probed.get(name, ProbeResult.NONE) for name in names}


def _overviews(
    listing: NodeListing,
    cluster: Cluster,
    jobs: Mapping[str, Sequence[str]],
    failed: Mapping[str, ProbeResult | CwError],
) -> dict[str, NodeOverview]:
    """Return each listed node by its name.

    :param jobs: the jobs that run on each node.
    :param failed: for each node whose agent has not answered, the result of probing its port.
    """
    nodes = {}
    for listed in listing.nodes:
        node = NodeOverview(listed.node, witness=listed.node in cluster.witnesses)
        nodes[listed.node] = node
        node.spare = listed.spare and not (listed.off or listed.held_by)
        node.drained = listed.reason if listed.drained else ""
        if node.name not in failed:
            node.jobs = list(jobs.get(node.name, ()))
        elif listed.off:
            node.condition = NodeCondition.OFF
        else:
            node.condition = _CONDITION_BY_PROBE.get(failed[node.name], NodeCondition.SILENT)
    return nodes


def _job_or_error(
    job: ClusterJob, cluster: Cluster, nodes: Mapping[str, NodeOverview], known: TreeAnswers | None
) -> JobAnswers:
    try:
        return _assess_job(job, known or _ask_about_trees(job, cluster, nodes), cluster)
    except Exception as error:  # a damaged record may have any shape
        log_unexpected(error, file_only=True)
        return JobAnswers(job.id, "unknown", errors=[f"job {job.id}: {describe_error(error)}"])


def _ask_about_trees(job: ClusterJob, cluster: Cluster, nodes: Mapping[str, NodeOverview]) -> TreeAnswers:
    """Ask the job's nodes about its trees, except for the nodes that are already known to be silent."""
    nodes_to_ask = {
        tree: node for tree, node in enumerate(job.nodes) if node not in nodes or nodes[node].answers
    }
    with cluster.connect(list(nodes_to_ask.values())) as clients:
        return ask_all({tree: clients[node].job_call(job.id, tree) for tree, node in nodes_to_ask.items()})


def _assess_job(job: ClusterJob, answers: TreeAnswers, cluster: Cluster) -> JobAnswers:
    job_answers = _assess_trees(job, answers, cluster)
    if job_answers.state == "running" and wants_same_step(job.labels):
        same_step = readiness(job, cluster)
        job_answers.same_step = same_step.verdict
        if same_step.mirror and same_step.verdict == READY:
            job_answers.mirror = same_step.mirror.summary()
    return job_answers


def _facts_by_tree(answers: TreeAnswers) -> dict[int, wire.JobFacts]:
    return {tree: answer for tree, answer in answers.items() if not isinstance(answer, CwError)}


def _assess_trees(job: ClusterJob, answers: TreeAnswers, cluster: Cluster) -> JobAnswers:
    """Assess a job by its nodes' answers. If it misses trees, ask the witnesses about them."""
    trees = _facts_by_tree(answers)
    job_survey = survey_of_answers(job, trees)
    assessment = assess(job_survey)
    job_answers = JobAnswers(job.id, listed_state(job_survey))
    if job_answers.state == "ended" and any(tree.exit_code and not tree.signal for tree in trees.values()):
        job_answers.state = "failed"
    job_answers.errors = [answer.message for answer in answers.values() if isinstance(answer, CwError)]
    job_answers.running_findings = findings_of(job, trees)
    job_answers.finished = assessment.is_over and not assessment.exit_codes

    nodes_of_lost_trees = [job.nodes[tree] for tree in assessment.lost if tree in trees]
    job_answers.loss = JobLoss(
        nodes_of_lost_trees,
        assessment.suspects,
        has_stalled=bool(nodes_of_lost_trees or assessment.exit_codes),
    )
    if assessment.lost and job.lease:
        lease = leases.lease_status(job.id, with_witnesses_of(job, cluster), job.incarnation)
        # A lease with another start belongs to another run under the same job id.
        if lease and lease.started == job.started:
            job_answers.loss = _with_lease(job_answers.loss, lease, assessment.lost)
    return job_answers


def _with_lease(loss: JobLoss, lease: leases.LeaseStatus, lost: Sequence[int]) -> JobLoss:
    """Add what the witnesses know of the `lost` trees."""
    # A tree whose lease has run out has been killed.
    if any(lease.left.get(tree) == 0 for tree in lost):
        loss = replace(loss, has_stalled=True)
    if lease.silent_for.keys() >= set(lost):
        loss = replace(loss, last_renewal=runtime.time() - max(lease.silent_for[tree] for tree in lost))
    return loss
