"""Asks witnesses which leases they renew, with one call to each for all jobs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.connections.reachability import skipping_unreachable
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import RenewalsJson, RenewalsQuestion
from cw_snapshot.errors import CwError

Renewals = dict[str, RenewalsJson]
"""By job id, the newest lease that a witness has."""


def ask_renewals(jobs: Sequence[str], witnesses: Collection[str], cluster: Cluster) -> dict[str, Renewals]:
    """Return, for each witness that answers, the leases that it renews for these jobs."""
    if not witnesses:
        return {}
    cluster = skipping_unreachable(cluster, witnesses)
    question = RenewalsQuestion(jobs=list(jobs))
    with cluster.connect([node for node in witnesses if node in cluster.nodes]) as clients:
        questions = {node: (client, question) for node, client in clients.items()}
        answers = ask_each(topics.RENEWALS, questions, only_reads=True)
    return {node: answer["jobs"] for node, answer in answers.items() if not isinstance(answer, CwError)}
