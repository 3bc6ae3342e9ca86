"""Check that ranks which have shared a domain of multi-node NVLink share one again.

Otherwise NCCL sends their data through the NICs. That is several times slower, and sums in another order.
"""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages.gpu import NvlinkDomainAnswer, NvlinkDomainQuestion
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.gpu import inventory

_MOST_EVIDENCE_LINES = 8


class NvlinkDomainSplitError(CwError):
    """Ranks that shared a domain of multi-node NVLink would no longer share one. Nothing was started.

    Fix: choose nodes with the same ClusterUUID and CliqueId in `nvidia-smi -q`. To accept a slower job whose
    losses may differ in their last bits, set `ignore_nvlink_domains`.
    """

    code = "nvlink-domain-split"
    exit_code = ExitCode.REFUSED
    blames = Blame.NODE


def require_shared_again(before: Sequence[str], nodes: Sequence[str], after: Sequence[str]) -> None:
    """Compare each tree's old domain (`before`) with the domain (`after`) of its new node (`nodes`).

    All three are indexed by tree. A node whose domain is empty shares it with no other node.

    :raises NvlinkDomainSplitError: two trees of one domain would be in different ones.
    """
    first_tree_of_domain: dict[str, int] = {}
    evidence = []
    for tree, domain in enumerate(before):
        peer = first_tree_of_domain.setdefault(domain, tree)
        in_same_domain = after[tree] and after[tree] == after[peer]
        is_shared = nodes[tree] == nodes[peer] or in_same_domain
        if domain and not is_shared:
            places = [
                f"{nodes[number]} is in {after[number] or 'no known domain'}" for number in (peer, tree)
            ]
            evidence.append(f"trees {peer} and {tree} shared {domain}; {', and '.join(places)}")
    if evidence:
        raise NvlinkDomainSplitError(evidence=evidence[:_MOST_EVIDENCE_LINES])


def answer(_node: str, _settings: Settings, _question: NvlinkDomainQuestion) -> NvlinkDomainAnswer:
    return {"domain": inventory.nvlink_domain()}
