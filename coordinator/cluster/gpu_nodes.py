"""Judge whether nodes can host a GPU job, from their NVLink domains and their verdicts.

A verdict is the result that `cw-snapshot gpu-check` has stored on a node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.gpu import (
    GPU_VERDICTS,
    NVLINK_DOMAIN,
    NodeVerdicts,
    NvlinkDomainQuestion,
    VerdictsQuestion,
)
from cw_snapshot.errors import CwError


def verdicts_of(
    cluster: Cluster, nodes: Collection[str], *, any_release: bool = False
) -> dict[str, NodeVerdicts]:
    """Return the verdicts that hold for each node. A node that can't say has none."""
    question = VerdictsQuestion(any_release=any_release)
    with cluster.connect(list(nodes)) as clients:
        answers = ask_each(GPU_VERDICTS, {node: (clients[node], question) for node in nodes}, only_reads=True)
    return {
        node: _without_verdict(answer) if isinstance(answer, CwError) else answer
        for node, answer in answers.items()
    }


def _without_verdict(error: CwError) -> NodeVerdicts:
    return {"verdicts": [], "why_none": f"has not told its verdict of `gpu-check`. {error.message}"}


def lacking_verdict(
    checked: Mapping[str, list[str]], cluster: Cluster, nodes: Collection[str], settings: Settings
) -> dict[str, str]:
    """Return those of the nodes that can't get a tree of a job, each with the reason.

    :param checked: the job's `choice.checked_abilities`.
    """
    if not checked or settings.gpu_features is not None:
        return {}
    verdicts = verdicts_of(cluster, nodes, any_release=True)
    reasons = {node: choice.why_unfit(checked, verdicts[node]) for node in nodes}
    return {node: why for node, why in reasons.items() if why}


def domains_of(cluster: Cluster, nodes: Collection[str], limit: timedelta = CALL_TIMEOUT) -> dict[str, str]:
    """Return each node's domain of multi-node NVLink; empty if it has none, or can't say."""
    with cluster.connect(list(nodes)) as clients:
        questions = {node: (clients[node], NvlinkDomainQuestion()) for node in nodes}
        answers = ask_each(NVLINK_DOMAIN, questions, limit, only_reads=True)
    return {node: "" if isinstance(answer, CwError) else answer["domain"] for node, answer in answers.items()}


def outside_domains(cluster: Cluster, spares: Sequence[str], hosts: Sequence[str]) -> set[str]:
    """Return the spares that share no NVLink domain with a job's hosts, unless all spares are alike."""
    domains = domains_of(cluster, spares) if len(spares) > 1 else {}
    if len(set(domains.values())) < 2:
        return set()
    host_domains = set(domains_of(cluster, hosts, deadlines.SILENCE).values())  # one may be dead
    return {spare for spare in spares if domains[spare] not in host_domains}
