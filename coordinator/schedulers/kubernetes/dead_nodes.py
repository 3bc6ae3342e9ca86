"""Whether Kubernetes has given up a node: its Node is deleted, or tainted as out of service."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.schedulers.kubernetes.pods import OUT_OF_SERVICE, taints_of


def why_not_dead(api: KubernetesApi, node: str, living: str) -> str:
    """Return why a silent node does not count as dead, or "" if it does.

    :param living: a node that answers. A missing Node proves nothing unless the living node has a Node,
        because agents may be named differently from their Nodes.
    """

    def taints(name: str) -> frozenset[str] | None:
        return api.get(f"/api/v1/nodes/{name}", taints_of, cached=False)

    try:
        node_taints = taints(node)
        if node_taints is None:
            if taints(living) is not None:
                return ""
            return (
                f"Kubernetes has no Node of that name, nor the living node {living}; name agents "
                "after their Nodes"
            )
    except KubernetesApiError as error:
        return error.message
    command = f"kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"
    return "" if OUT_OF_SERVICE in node_taints else f"if it is powered off, run `{command}`"
