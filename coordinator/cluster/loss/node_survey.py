"""Asks the nodes which trees of a job they have."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment, JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, current_trees
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion
from cw_snapshot.coordinator.protocol.wire.agent_pb2 import JobFacts
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError

_TREE_STATES = {JobFacts.RUNNING: "running", JobFacts.ENDED: "ended"}


@dataclass(frozen=True, slots=True)
class NodeSurvey:
    """What the nodes have answered about a job: their records of its trees, and which nodes answered
    (`awake`).
    """

    at: float
    """When the nodes were asked, in seconds since 1970."""
    seen: list[TreeRecord]
    awake: list[str]
    idle: list[str]
    """The nodes that run no job."""
    errors: dict[str, CwError]

    def why_not_idle(self, node: str) -> str:
        """Say why a node is not among the idle ones. Only nodes that are known to be off go unasked."""
        error = self.errors.get(node)
        if error is None:
            return "runs another job" if node in self.awake else "is off"
        return "does not answer" if isinstance(error, NodeUnreachableError) else error.message

    def raise_agent_errors(self, nodes: Collection[str], other_hosts: Collection[str] = ()) -> None:
        """Raise the error of any of `nodes` that was reachable, but has refused to name the job's trees.

        :param other_hosts: further nodes that may run the job. Of their errors, only another version counts.
        """
        hosts = {*nodes, *other_hosts}
        refuse_other_versions({node: error for node, error in self.errors.items() if node in hosts})
        for node in nodes:
            if node in self.errors and not isinstance(self.errors[node], NodeUnreachableError):
                raise self.errors[node]


def survey_nodes(job: str, cluster: Cluster, nodes: Iterable[str]) -> NodeSurvey:
    """Ask nodes for their records of a job's trees. A node that does not answer within `deadlines.SILENCE`
    counts as unreachable.
    """
    asked_at = runtime.time()
    with cluster.connect([node for node in nodes if node in cluster.nodes]) as clients:
        answers = ask_each(
            topics.TREES,
            {node: (client, JobQuestion(job=job)) for node, client in clients.items()},
            deadlines.SILENCE,
            only_reads=True,
        )
    answered = {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}
    return NodeSurvey(
        asked_at,
        [TreeRecord(node, **tree) for node, answer in answered.items() for tree in answer["trees"]],
        list(answered),
        [node for node in answered if answered[node]["idle"]],
        {node: answer for node, answer in answers.items() if isinstance(answer, CwError)},
    )


def undecided_migration_nodes(jobs: ClusterJobStore, job: str) -> list[str]:
    """Return the nodes of the job's unfinished migration if its outcome is unknown, or else []."""
    migration = jobs.open_migration(job)
    return migration.nodes if migration and not migration.verdict else []


def loss_causes(survey: JobSurvey, loss: JobAssessment) -> dict[str, str]:
    """Return a key of `wording.LOSS_CAUSES` for each node of a recorded job with a lost tree, or else for
    each suspect.
    """
    job = survey.record
    assert job is not None
    current = {tree.node: tree for tree in current_trees(job, survey.trees)}
    # A restore writes the job's record before its trees. If it is cut off, healthy nodes lack their trees.
    never_ran = bool(job.restored_from) and not loss.survivors

    def cause(node: str) -> str:
        if node in survey.silent:
            return "silent"
        if node in survey.broken:
            return "broken"
        has_vanished = current[node].state == "lost" if node in current else not never_ran
        return "vanished" if has_vanished else "unfinished"

    nodes_of_lost_trees = [job.nodes[tree] for tree in loss.lost]
    return {node: cause(node) for node in nodes_of_lost_trees or loss.suspects}


def survey_of_answers(job: ClusterJob, answers: Mapping[int, JobFacts | CwError]) -> JobSurvey:
    """Return a job's survey from each tree's own node alone. That is cheaper than :func:`survey_nodes`, and
    blind to trees elsewhere.

    :param answers: by tree. A tree without one counts as silent.
    """
    trees = []
    for number, facts in answers.items():
        if not isinstance(facts, CwError):
            state = _TREE_STATES.get(facts.state, "lost")
            # A node that has undone a restore reports the end of the previous incarnation's tree.
            if state == "ended" and facts.incarnation < job.incarnation:
                state = "lost"
            exit_code = (facts.exit_code or facts.signal) if state == "ended" else None
            trees.append(TreeRecord(job.nodes[number], number, job.incarnation, state, exit_code))
    answered = {tree.tree for tree in trees}
    silent = {node for number, node in enumerate(job.nodes) if number not in answered}
    return JobSurvey.of_record(job, trees, set(job.nodes) - silent)


def listed_state(survey: JobSurvey) -> str:
    """Return the word for a recorded job in `ps` and on the status page."""
    assessment = assess(survey)
    was_seen_to_end = survey.record is not None and survey.record.exit_code is not None
    if survey.silent:
        return "ended" if was_seen_to_end else "unknown"
    if assessment.survivors:
        return "running" if len(assessment.survivors) == survey.size else "partial"
    return "ended" if assessment.is_over else "lost"
