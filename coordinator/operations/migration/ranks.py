"""Ask the agents whether a job's NCCL communicators are up, where no worker of a migration has said so."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.topics import RANKS, RanksQuestion
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError


@dataclass(slots=True)
class UnconfirmedRanks:
    """The trees whose communicators are not known to be up, by number, each with its evidence."""

    lost: dict[int, str] = field(default_factory=dict)
    unknown: dict[int, str] = field(default_factory=dict)


def await_ranks(
    job: ClusterJob, ranks: Mapping[int, int], cluster: Cluster, limit: timedelta, *, alone: bool
) -> UnconfirmedRanks:
    """Wait until these trees have their communicators, one has lost them, or `limit` has passed. A tree whose
    agent does not answer is not waited for.

    :param ranks: for each tree to ask about, how many ranks it had before the migration.
    :param alone: the job has one container.
    """
    unconfirmed = UnconfirmedRanks()
    waiting = dict(ranks)
    deadline = runtime.monotonic() + limit.total_seconds()
    with cluster.connect([job.nodes[tree] for tree in ranks]) as clients:
        while waiting and not unconfirmed.lost:
            questions = {
                tree: (
                    clients[job.nodes[tree]],
                    RanksQuestion(job=job.id, tree=tree, ranks=count, alone=alone),
                )
                for tree, count in waiting.items()
            }
            for tree, answer in ask_each(RANKS, questions, only_reads=True).items():
                where = f"tree {tree} on {job.nodes[tree]}"
                if isinstance(answer, CwError):
                    unconfirmed.unknown[tree] = f"{where}: {answer.message}"
                elif answer["state"] == "waiting" and runtime.monotonic() < deadline:
                    continue
                elif answer["state"] != "up":
                    evidence_by_tree = unconfirmed.lost if answer["state"] == "lost" else unconfirmed.unknown
                    evidence_by_tree[tree] = f"{where}: {'; '.join(answer['evidence'])}"
                del waiting[tree]
            if waiting:
                runtime.sleep(deadlines.OUTCOME_RETRY.total_seconds())
    return unconfirmed
