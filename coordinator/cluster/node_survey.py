"""Asks the nodes which trees of a job they have."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError, ask_each
from cw_snapshot.coordinator.cluster.lost_trees import TreeRecord, assess_loss, loss_causes
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError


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
        if (error := self.errors.get(node)) is None:
            return "runs another job" if node in self.awake else "is off"
        return "does not answer" if isinstance(error, NodeUnreachableError) else error.message

    def raise_agent_errors(self, nodes: Iterable[str]) -> None:
        """If any of `nodes` was reachable but answered the query about a job's trees with an error, as an
        agent that is too old does, raise that error.
        """
        for node in nodes:
            if node in self.errors and not isinstance(self.errors[node], NodeUnreachableError):
                raise self.errors[node]


def survey_nodes(job: str, cluster: Cluster, nodes: Iterable[str]) -> NodeSurvey:
    """Ask nodes for their records of a job's trees. A node that does not answer within `deadlines.SILENCE`
    counts as unreachable.
    """
    at = time.time()
    with cluster.connect([node for node in nodes if node in cluster.nodes]) as clients:
        answers = ask_each(
            topics.TREES, {n: (c, JobQuestion(job=job)) for n, c in clients.items()}, deadlines.SILENCE
        )
    answered = {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}
    return NodeSurvey(
        at,
        [TreeRecord(node, **tree) for node, answer in answered.items() for tree in answer["trees"]],
        list(answered),
        [node for node in answered if answered[node]["idle"]],
        {node: answer for node, answer in answers.items() if isinstance(answer, CwError)},
    )


def undecided_migration_nodes(jobs: ClusterJobStore, job: str) -> list[str]:
    """Return the nodes of the job's unfinished migration if its outcome is unknown, or else []."""
    migration = jobs.open_migration(job)
    return migration.nodes if migration and not migration.verdict else []


def lost_nodes(jobs: ClusterJobStore, job: ClusterJob, cluster: Cluster) -> dict[str, str]:
    """Return the job's nodes that are unreachable or on which its tree has vanished, each with a key of
    `wording.LOSS_CAUSES`. If there are any, the job needs a recovery. Changes nothing.

    :raises CwError: an agent is too old to answer.
    """
    migrating = undecided_migration_nodes(jobs, job.id)
    found = survey_nodes(job.id, cluster, [*job.nodes, *migrating])
    found.raise_agent_errors(job.nodes)
    loss = assess_loss(job, found.seen, found.awake, migrating)
    if not (loss.trees or loss.suspects) or jobs.find(job.id) != job:
        return {}
    silent = dict.fromkeys(loss.suspects, "silent")
    # During a start, migration or restore, trees are missing for a good reason.
    return silent if jobs.is_changing(job.id) else loss_causes(loss, found.seen, found.awake) | silent
