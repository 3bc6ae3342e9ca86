"""Learns with one question to each node which jobs run whole, so that those need no questions of their own.

Invariant: an answer here only ever says that a job runs. Its end, a migration and a silent node are left to
the questions in `../jobs.py`, which guard against commands that change the job meanwhile.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.topics import RUNNING_TREES, NoQuestion, RunningTreeJson
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError

_ANSWER_TIME = timedelta(seconds=2)
FEW_JOBS = 4
"""Up to so many jobs are asked for one by one. That is as cheap, and waits for a dead node only once."""


def not_migrating(store: ClusterJobStore, records: Collection[ClusterJob]) -> list[ClusterJob]:
    """Leave out the jobs with a migration. Each needs its own questions, which finish one whose command has
    died.
    """
    settled = []
    with store.reading_ahead(job.id for job in records):
        for job in records:
            with dropping(CwError):  # the job's own questions report it
                if store.open_migration(job.id) is None:
                    settled.append(job)
    return settled


def trees_of_whole_jobs(
    jobs: Collection[ClusterJob], cluster: Cluster
) -> dict[str, dict[int, wire.JobFacts]]:
    """Return the trees of each job that runs on all nodes of its record, by job id and tree number.

    A job that is missing may run too, for example on a node that is slow to answer.
    """
    if len(jobs) <= FEW_JOBS:
        return {}
    nodes = {node for job in jobs for node in job.nodes if node in cluster.nodes}
    with cluster.connect(sorted(nodes)) as clients:
        calls = {
            node: client.ask_call(RUNNING_TREES, NoQuestion(), _ANSWER_TIME)
            for node, client in clients.items()
        }
        answers = ask_all(calls, only_reads=True)
    running = {
        (node, tree["job"], tree["tree"], tree["incarnation"]): tree
        for node, answer in answers.items()
        if not isinstance(answer, CwError)
        for tree in answer["trees"]
    }
    whole_jobs = {}
    for job in jobs:
        places = [(node, job.id, tree, job.incarnation) for tree, node in enumerate(job.nodes)]
        if all(place in running for place in places):
            whole_jobs[job.id] = {tree: _facts(running[place]) for tree, place in enumerate(places)}
    return whole_jobs


def _facts(tree: RunningTreeJson) -> wire.JobFacts:
    return wire.JobFacts(
        state=wire.JobFacts.RUNNING, incarnation=tree["incarnation"], findings=tree["findings"]
    )
