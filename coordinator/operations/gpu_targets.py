"""Refuse nodes that are unfit for the restore or migration of a GPU job.

A verdict is the stored result of `cw-snapshot gpu-check` on a node. If a job uses features that were chosen
by its first nodes' verdicts, its new nodes need such a verdict too. And trees that shared an NVLink domain
must share one again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.protocol.messages.take import TreeOutline

_MAX_NODES_SHOWN = 8


class GpuVerdictMissingError(CwError):
    """The job uses features that `--gpu` chose by its first nodes' verdicts, and a new node has no such
    verdict. Nothing was started.

    Fix: store one there with `cw-snapshot gpu-check --store ARCHIVE`, or choose other nodes. To go on without
    it, repeat this command with CW_SNAPSHOT_GPU_FEATURES=keep-communicators,between-steps.
    """

    code = "gpu-verdict-missing"
    exit_code = ExitCode.REFUSED
    blames = Blame.NODE


def require_verdict_here(labels: Mapping[str, str], settings: Settings) -> None:
    """Check that this machine has the verdict that a job with these labels needs."""
    abilities = choice.checked_abilities(labels)
    if not abilities or settings.gpu_features is not None:
        return
    from cw_snapshot.coordinator.node.gpu.stored_verdicts import THIS_NODE, holding_here  # slow to import

    why = choice.why_unfit(abilities, holding_here(settings, any_release=True))
    if why:
        raise GpuVerdictMissingError(evidence=[f"{THIS_NODE} {why}"])


def require_verdicts(
    labels: Mapping[str, str], cluster: Cluster, nodes: Sequence[str], settings: Settings
) -> None:
    """Check the verdicts of nodes that are new to a job.

    The job's own nodes need none. Otherwise withdrawing a verdict would keep the job down.
    """
    from cw_snapshot.coordinator.cluster.gpu_nodes import lacking_verdict  # gRPC is slow to import

    unfit_nodes = lacking_verdict(choice.checked_abilities(labels), cluster, nodes, settings)
    if unfit_nodes:
        raise GpuVerdictMissingError(
            evidence=[f"{node} {why}" for node, why in unfit_nodes.items()][:_MAX_NODES_SHOWN]
        )


def domains_in(trees: Sequence[TreeOutline]) -> list[str]:
    """Return the NVLink domain that each tree has used, from a snapshot's outlines; empty for none."""
    return [tree.get("nvlink_domain", "") for tree in trees]


def require_nvlink_domains(
    before: Sequence[str], cluster: Cluster, nodes: Sequence[str], settings: Settings
) -> None:
    """Check the new node of each tree against the domain that the tree has used `before`."""
    from cw_snapshot.coordinator.cluster.gpu_nodes import domains_of
    from cw_snapshot.coordinator.node.gpu.nvlink_domains import require_shared_again

    if any(before) and not settings.ignore_nvlink_domains:
        domains = domains_of(cluster, nodes)
        require_shared_again(before, nodes, [domains[node] for node in nodes])


def require_domains_kept(
    old: Sequence[str], new: Sequence[str], cluster: Cluster, settings: Settings
) -> None:
    """Check the new node of each tree against the domain of the node on which it runs now."""
    from cw_snapshot.coordinator.cluster.gpu_nodes import domains_of

    domains = domains_of(cluster, old)
    require_nvlink_domains([domains[node] for node in old], cluster, new, settings)
