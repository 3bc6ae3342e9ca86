"""`doctor`'s check that a large cluster's agents can relay: pass the coordinator's calls on to other agents.

Without relays a large job is only slower, and a site may on purpose keep the key that they need off its
nodes. So this gives advice, and no warning.
"""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.cluster import agents
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.snapshot.findings import Finding, Severity


def relay_findings(clients: Mapping[str, agents.AgentClient]) -> list[Finding]:
    """Try the relays that a job on all of these nodes would use."""
    routes = agents.relays_for(clients.values())
    if routes is None:
        return []
    links = runtime.wait_for(routes.links_of({node: node for node in clients}))
    unrelayed = [node for node in clients if node not in links]
    what = f"{len(set(links.values()))} agents relay for {len(links)} nodes"
    if unrelayed:
        what = (
            f"no agent relays for {nodes_text(unrelayed)}, so jobs of more than {agents.DIRECT_NODES} nodes "
            "pause and recover more slowly (docs/guides/cluster.md#large-jobs)"
        )
    return [Finding("relays", Severity.OK, what)]
