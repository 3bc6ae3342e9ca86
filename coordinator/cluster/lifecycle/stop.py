"""Stop a job on all nodes that run it, even while its trees migrate."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.cluster.jobs import (
    JobMayRunError,
    describe_nodes,
    describe_nodes_patiently,
    refuse_if_being_restored,
    running_trees,
)
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError


def end(
    job: str,
    nodes: Sequence[str],
    cluster: Cluster,
    grace: timedelta,
    assume_dead: Collection[str] = (),
    epoch: int = 0,
    must_answer: Callable[[], Sequence[str]] = tuple,
) -> list[tuple[str, wire.JobFacts]]:
    """Stop all trees of a job in parallel, including those that another machine started.

    :param nodes: the node of each tree, as far as we know.
    :param grace: the time between SIGTERM and SIGKILL.
    :param assume_dead: nodes that need not answer. If one does, the job is stopped there too.
    :param epoch: trees that a later holder of the job has started are left alone; 0 to stop all.
    :param must_answer: returns further nodes that may run a tree, such as a migration's targets. It is called
        when the trees have ended, since no migration can begin after that.
    :return: each tree's node and final state.
    :raises JobMayRunError: a node does not answer; the others have stopped their trees.
    :raises JobBeingRestoredError: a restore is under way, so the job would run again in a moment.
    """
    trees = dict.fromkeys((tree, node) for tree, node in enumerate(nodes) if node not in assume_dead)
    answers, _ = describe_nodes_patiently(job, cluster, (), assume_dead)
    refuse_if_being_restored(job, answers)
    for node, answer in answers.items():
        trees |= dict.fromkeys((tree, node) for tree in running_trees(answer))
    reached = cluster.only(node for node, answer in answers.items() if not isinstance(answer, CwError))
    end_answers = _end_trees(job, list(trees), cluster, reached, grace, epoch)

    silent = {
        node: end.message for (_, node), end in end_answers.items() if isinstance(end, NodeUnreachableError)
    }
    accounted_for = {*reached.nodes, *assume_dead, *(node for _, node in end_answers)}
    for node in must_answer():
        if node not in accounted_for:
            failure = answers.get(node)
            silent[node] = failure.message if isinstance(failure, CwError) else f"{node} has left the cluster"
    if silent:
        ended = dict.fromkeys(node for _, node in end_answers if node not in silent)
        raise JobMayRunError(
            job=job,
            ended=nodes_text(ended) or "no node",
            silent=nodes_text(silent),
            evidence=list(silent.values()),
        )
    return [(node, facts) for (_, node), facts in answers_of(end_answers).items()]


def _end_trees(
    job: str,
    trees: Sequence[tuple[int, str]],
    cluster: Cluster,
    reached: Cluster,
    grace: timedelta,
    epoch: int,
) -> dict[tuple[int, str], wire.JobFacts | CwError]:
    """End these trees, each given with its node, and follow those that migrate meanwhile."""
    end_answers: dict[tuple[int, str], wire.JobFacts | CwError] = {}
    while trees:
        with cluster.connect([node for _, node in trees]) as clients:
            calls = {
                (tree, node): clients[node].end_call(job, tree, grace, epoch=epoch, stops_job=True)
                for tree, node in trees
            }
            end_answers |= ask_all(calls)
        trees = _migrated_away(job, end_answers, reached)
    return end_answers


def _migrated_away(
    job: str, ends: Mapping[tuple[int, str], wire.JobFacts | CwError], cluster: Cluster
) -> list[tuple[int, str]]:
    """Return the trees that were migrated while they were being stopped, with their new nodes."""
    ended_trees = {
        (tree, facts.incarnation) for (tree, _), facts in ends.items() if not isinstance(facts, CwError)
    }
    answers = describe_nodes(job, cluster, ())
    other_trees = []
    for node, answer in answers.items():
        other_trees += [(tree, node) for tree in running_trees(answer) if (tree, node) not in ends]
    with cluster.connect([node for _, node in other_trees]) as clients:
        states = ask_all({(tree, node): clients[node].job_call(job, tree) for tree, node in other_trees})
    # A migration keeps the incarnation. A tree of another incarnation is not the one that was stopped.
    return [
        (tree, node)
        for (tree, node), facts in states.items()
        if not isinstance(facts, CwError) and (tree, facts.incarnation) in ended_trees
    ]
