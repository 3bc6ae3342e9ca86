"""Asks witnesses which leases they renew, with one call to each for all jobs."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster, is_too_old
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.cluster.connections.reachability import skipping_unreachable
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import RenewalsJson, RenewalsQuestion
from cw_snapshot.coordinator.records.directory import NotPermittedError
from cw_snapshot.errors import CwError
from cw_snapshot.legacy.renewals import ask_job_by_job

Renewals = dict[str, RenewalsJson]
"""By job id, the newest lease that a witness has."""


def ask_renewals(
    jobs: Sequence[str], witnesses: Collection[str], cluster: Cluster
) -> dict[str, Renewals | None]:
    """Return, for each witness that answers, the leases that it renews for these jobs. The value is None for
    an older agent that refuses the question to an ordinary user.
    """
    if not witnesses:
        return {}
    cluster = skipping_unreachable(cluster, witnesses)
    with cluster.connect([node for node in witnesses if node in cluster.nodes]) as clients:
        calls = {node: partial(_ask, client, jobs) for node, client in clients.items()}
        answers = ask_all(calls, only_reads=True)
    return {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}


def _ask(client: AgentClient, jobs: Sequence[str]) -> Renewals | None:
    try:
        return client.ask(topics.RENEWALS, RenewalsQuestion(jobs=list(jobs)))["jobs"]
    except CwError as error:
        if error.code == NotPermittedError.code:
            return None
        if not is_too_old(error):
            raise
    return ask_job_by_job(client, jobs)
