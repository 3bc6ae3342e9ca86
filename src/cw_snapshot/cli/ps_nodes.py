"""What `ps` asks the nodes about their jobs. Imports are late, because gRPC is slow to load."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cw_snapshot.cli.base.command import CommandContext
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding

if TYPE_CHECKING:
    from cw_snapshot.coordinator.admin.status.cluster_status import TreeAnswers
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.hook_states import Readiness


@dataclass(slots=True)
class ListedJobAnswers:
    """What the nodes have said of one job."""

    job: ClusterJob
    state: str
    """`running` if all trees run, `partial` if some do, `unknown` if a node does not answer, and otherwise
    `ended` or `lost`.
    """
    trees: TreeAnswers = field(default_factory=dict)
    errors: set[str] = field(default_factory=set)
    """Why nodes have not answered."""
    findings: list[Finding] = field(default_factory=list)
    was_asked: bool = True
    """False if the job's record has sufficed."""


def ask_nodes(
    context: CommandContext, store: ClusterJobStore, records: list[ClusterJob], indexed_ids: set[str]
) -> tuple[dict[str, ListedJobAnswers], Cluster | None]:
    """Ask the nodes of all jobs together. Return their answers by job, and the cluster if it was usable.

    :param indexed_ids: the jobs in the index of those that may be running.
    """
    answers = {
        job.id: ListedJobAnswers(job, "ended", was_asked=False)
        for job in records
        if _is_over(store, job, indexed_ids)
    }
    records = [job for job in records if job.id not in answers]
    if not records:
        return answers, None
    from cw_snapshot.coordinator.cluster.connections.reachability import for_each_job
    from cw_snapshot.coordinator.cluster.loss.running_trees import not_migrating, trees_of_whole_jobs

    try:
        cluster = _cluster_for(context, records)
    except CwError as error:
        return answers | {job.id: _without_answers(job, error) for job in records}, None
    # A record from this machine's copy needs the checks of `_ask`, even if its trees run.
    candidates = [job for job in not_migrating(store, records) if not store.outage(job.id)]
    whole_jobs = trees_of_whole_jobs(candidates, cluster)
    answers |= {job.id: _of_trees(job, whole_jobs[job.id]) for job in records if job.id in whole_jobs}
    others = [job for job in records if job.id not in whole_jobs]
    return answers | for_each_job(others, lambda job: _ask(cluster, store, job, indexed_ids)), cluster


def _is_over(store: ClusterJobStore, job: ClusterJob, indexed_ids: set[str]) -> bool:
    """Return whether a job's record alone shows that it has ended, and its nodes have nothing to add."""
    if job.id in indexed_ids or not store.is_current(job.id):
        return False
    # Only the nodes know whether a restored job has failed while it repeated its lost work.
    if job.restored_from:
        return False
    return job.stopped or job.exit_code is not None


def _cluster_for(context: CommandContext, jobs: list[ClusterJob]) -> Cluster:
    """Return the cluster, set up to skip those nodes and witnesses of `jobs` that are unreachable or off, so
    that no later call waits for them.
    """
    from cw_snapshot.coordinator.cluster.connections.reachability import skipping_unreachable
    from cw_snapshot.coordinator.cluster.loss.evidence import marked_off
    from cw_snapshot.coordinator.diagnostics.witness_health import witnesses_of

    cluster = context.cluster()
    nodes = {node for job in jobs for node in job.nodes}
    nodes |= {node for job in jobs if not job.stopped for node in witnesses_of(job, cluster)}
    return skipping_unreachable(cluster, nodes, marked_off(context.settings, nodes & cluster.nodes.keys()))


def _without_answers(job: ClusterJob, error: CwError) -> ListedJobAnswers:
    return (
        ListedJobAnswers(job, "ended")
        if job.stopped
        else ListedJobAnswers(job, "unknown", errors={str(error)})
    )


def _ask(
    cluster: Cluster, store: ClusterJobStore, job: ClusterJob, indexed_ids: set[str]
) -> ListedJobAnswers:
    """Ask one job's nodes for the state of its trees. If none runs, also remove the job from the index."""
    from cw_snapshot.coordinator.cluster.jobs import current_tree_states, note_if_ended

    try:
        current_job, trees = current_tree_states(store, job, cluster)
        if job.id in indexed_ids:
            note_if_ended(store, current_job, trees, cluster)
    except CwError as error:
        return _without_answers(job, error)
    return _of_trees(current_job, trees)


def _of_trees(job: ClusterJob, trees: TreeAnswers) -> ListedJobAnswers:
    from cw_snapshot.coordinator.cluster.jobs import findings_of
    from cw_snapshot.coordinator.cluster.loss.node_survey import listed_state, survey_of_answers

    errors = {str(answer) for answer in trees.values() if isinstance(answer, CwError)}
    return ListedJobAnswers(
        job, listed_state(survey_of_answers(job, trees)), trees, errors, findings_of(job, trees)
    )


def down_jobs(
    context: CommandContext,
    cluster: Cluster | None,
    answers_by_job: dict[str, ListedJobAnswers],
    indexed_ids: set[str],
    *,
    store_usable: bool,
) -> dict[str, str]:
    """Return the cause for each job in the index that is down, by the rule of `cluster status`."""
    active = [answers for job, answers in answers_by_job.items() if job in indexed_ids]
    jobs_in_doubt = [
        (answers.job, answers.trees) for answers in active if answers.state in ("unknown", "partial", "lost")
    ]
    if not (jobs_in_doubt and cluster):
        return {}
    # Slow to import, so only when a job is in doubt.
    from cw_snapshot.coordinator.admin.status.cluster_status import find_outages
    from cw_snapshot.coordinator.schedulers.membership import Membership

    try:
        listing = Membership.of(context.settings).listing()
        outages = find_outages(jobs_in_doubt, listing, cluster, store_usable=store_usable)
    except CwError:  # the jobs stay `unknown`, and a note says why the nodes can't be asked
        return {}
    return {job: outage.cause for job, outage in outages.items()}


def newest_record(store: ClusterJobStore, job: ClusterJob, answers: ListedJobAnswers) -> ClusterJob:
    """Return a job's newest record: the stored one if that has changed while the nodes were asked, and
    otherwise the one in `answers`, which may include a migration that only the nodes know of.
    """
    with suppress(CwError):
        record = store.find(job.id) if answers.was_asked else None
        if record and record != job:
            return record
    return answers.job


def same_step_states(
    cluster: Cluster | None, jobs: list[ClusterJob], states: dict[str, str]
) -> dict[str, Readiness]:
    """Return how a node's death would be recovered now, for each running job that has --same-step."""
    same_step_jobs = [job for job in jobs if states[job.id] == "running" and wants_same_step(job.labels)]
    if not (same_step_jobs and cluster):
        return {}
    from cw_snapshot.coordinator.cluster.connections.reachability import for_each_job
    from cw_snapshot.coordinator.cluster.hook_states import readiness

    return for_each_job(same_step_jobs, lambda job: readiness(job, cluster))
