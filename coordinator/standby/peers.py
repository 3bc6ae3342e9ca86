"""The other nodes of a standby's job."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from cw_snapshot.coordinator.lead.cluster import Cluster, answers_of, ask_all
from cw_snapshot.coordinator.lead.cluster_jobs import ClusterJobRunsError, ask_everybody
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.standbys import Standby
from cw_snapshot.coordinator.standby.caller import Caller
from cw_snapshot.errors import CwError


def _cluster(caller: Caller) -> Cluster:
    """Read anew each time: nodes come and go while containers wait."""
    assert caller.settings.cluster is not None
    return Cluster.load(caller.settings.cluster)


def _awake(caller: Caller, cluster: Cluster) -> dict[str, wire.NodeFacts]:
    answers = ask_everybody(caller.job, cluster, [caller.node])
    return {node: facts for node, facts in answers.items() if not isinstance(facts, CwError)}


def look_around(caller: Caller) -> tuple[list[Standby], list[str]]:
    """The job's standbys on other nodes, and the nodes that don't answer.

    :raises ClusterJobRunsError: it still runs somewhere.
    """
    cluster = _cluster(caller)
    awake = _awake(caller, cluster)
    if running := [node for node, facts in awake.items() if caller.job in facts.running_jobs]:
        raise ClusterJobRunsError(job=caller.job, nodes=", ".join(running))
    told = [one for node, facts in awake.items() if node != caller.node for one in facts.standbys]
    return [Standby.from_json(json.loads(one)) for one in told], [n for n in cluster.nodes if n not in awake]


def answer(caller: Caller, others: Sequence[Standby], word: Mapping[str, Any]) -> None:
    """Tell the other standbys to start, or why the job won't run."""
    with _cluster(caller).connect([one.node for one in others]) as clients:
        answers_of(ask_all({s.tree: partial(clients[s.node].answer, s.target.key, word) for s in others}))


def pass_notice(caller: Caller) -> bool:
    """Give the notice to the standby of tree 0; false if no node that answers has that tree."""
    cluster = _cluster(caller)
    leads = [node for node, facts in _awake(caller, cluster).items() if 0 in facts.running_trees]
    with cluster.connect(leads) as clients:
        for client in clients.values():
            client.notice(caller.job)
    return bool(leads)
