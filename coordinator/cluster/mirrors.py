"""Sets up and closes a job's mirror on its nodes (docs/internals/mirror.md).

The mirror keeps recent copies (versions) of each rank's state in buffers in shared memory (slots): on the
rank's own node, and on one other node, its holder.

Whoever starts, restores, takes or migrates the job asks each agent two questions over mutual TLS.
`mirror-open` returns the node's port and a key of its own. `mirror-holder` gives it those of its holder. A
node keeps its slots unless the incarnation, its trees or the held trees have changed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.protocol.messages import mirror as asked
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.same_step.plan import failure_domains, neighbours_of_all

_CLOSE_TIMEOUT = timedelta(seconds=2)
"""Short, since a node that the job has left may be dead. Its agent also deletes the slots by itself."""


def holders_of(nodes: Sequence[str], zones: Mapping[str, str]) -> dict[str, str]:
    """Return the node that holds each node's versions and its cache's second copies, given each tree's node.

    The same-step hook places the journals' copies by the same rule. So with equally many ranks on each node,
    a rank's journal and its versions have their copies on the same node, and a second death takes both or
    neither.
    """
    distinct = list(dict.fromkeys(nodes))
    domains = failure_domains(distinct, [zones.get(node, "") for node in distinct])
    return {
        node: distinct[following]
        for node, (following, _) in zip(distinct, neighbours_of_all(domains), strict=True)
    }


def set_up(job: ClusterJob, cluster: Cluster, *, check_budget: bool = False) -> None:
    """Set up a job's mirror on its nodes, if it has one. Nodes that are set up already keep their slots.

    :param check_budget: refuse a budget that a node does not have. Not for a job that runs, or for a policy's
        budget: what the ranks really need may fit.
    :raises CwError: a node is silent or refuses. All others are set up as far as possible.
    """
    budget = asked.mirror_budget(job.labels)
    if not budget:
        return
    holders = holders_of(job.nodes, cluster.zones)
    trees: dict[str, list[int]] = {node: [] for node in holders}
    for tree, node in enumerate(job.nodes):
        trees[node].append(tree)

    def open_question(holder: str, source: str) -> asked.OpenMirrorQuestion:
        # `holder` keeps the copies of `source`. It keeps its slots as long as this digest stays the same.
        placement = repr((job.started, job.incarnation, trees[holder], trees[source]))
        return {"job": job.id, "budget": budget, "placement": hashlib.sha256(placement.encode()).hexdigest()}

    with cluster.connect(list(holders)) as clients:
        open_answers = ask_each(
            asked.OPEN_MIRROR,
            {
                holder_node: (clients[holder_node], open_question(holder_node, node))
                for node, holder_node in holders.items()
            },
        )
        if check_budget and budget != asked.AUTO_BUDGET:
            _refuse_beyond_capacity(budget, open_answers)

        # Tell each node where its holder listens.
        questions = {}
        for node, holder_node in holders.items():
            answer = open_answers[holder_node]
            if not isinstance(answer, CwError) and not isinstance(open_answers[node], CwError):
                host = cluster.host(holder_node)
                holder = asked.HolderJson(node=holder_node, host=host, port=answer["port"], key=answer["key"])
                questions[node] = (clients[node], asked.HolderQuestion(job=job.id, holder=holder))
        holder_answers = ask_each(asked.SET_HOLDER, questions)

    answers_of(open_answers)
    answers_of(holder_answers)


def _refuse_beyond_capacity(budget: int, opened: Mapping[str, asked.OpenMirrorAnswer | CwError]) -> None:
    for node, answer in opened.items():
        if not isinstance(answer, CwError) and answer["capacity"] < budget:
            raise UsageError(
                what=f"--mirror asks for {budget >> 20} MiB, and {node} has {answer['capacity'] >> 20} MiB "
                "for it; give --mirror auto, or enlarge /dev/shm or the tmpfs of its agent's cache_dir"
            )


def try_to_set_up(job: ClusterJob, cluster: Cluster) -> list[str]:
    """As :func:`set_up`, for a job that runs and must go on. Return a note if that has failed."""
    try:
        set_up(job, cluster)
    except CwError as error:
        return [f"the mirror is off until a take sets it up, so a death would lose steps: {error.message}"]
    return []


def close(job: ClusterJob, nodes: Collection[str], cluster: Cluster, *, for_good: bool) -> None:
    """Have those of these nodes that answer delete a job's slots.

    :param for_good: the job was stopped, so also delete the slots that were saved for a recovery.
    """
    if asked.mirror_budget(job.labels):
        question = asked.CloseMirrorQuestion(job=job.id, for_good=for_good)
        with cluster.connect(list(cluster.only(nodes).nodes)) as clients:
            ask_each(
                asked.CLOSE_MIRROR,
                {node: (client, question) for node, client in clients.items()},
                _CLOSE_TIMEOUT,
            )
