"""Choose the witnesses of a new lease, in a cluster whose store keeps their list (docs/internals/leases.md).

A lease never changes its witnesses, so the job's record names them, and the list matters only to new leases.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from ipaddress import ip_network
from typing import TypedDict

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import slurm_allocation
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.store.interface import Document
from cw_snapshot.coordinator.records.store.opening import open_shared_store
from cw_snapshot.errors import CwError

KEY = "witnesses.json"
SCHEMA = "cw-snapshot/witnesses/1"
_MANY = 5
_FEW = 3
"""How many witnesses a lease gets. Four would survive no more deaths than three."""


class _WitnessListJson(TypedDict):
    schema: str
    nodes: list[str]


def with_witnesses_of(job: ClusterJob | None, cluster: Cluster) -> Cluster:
    """Return the cluster with the witnesses that a job's record names, or else as it is."""
    if job is None or not job.witnesses:
        return cluster
    return replace(
        cluster, witnesses={node: cluster.nodes[node] for node in job.witnesses if node in cluster.nodes}
    )


def for_new_lease(
    job: ClusterJob, cluster: Cluster, settings: Settings | None, awake: Callable[[], Collection[str]]
) -> list[str]:
    """Return what a job's record must name as the witnesses of its new lease, and replace the dead ones in
    the store's list. Without a shared store, return no names: the cluster file's witnesses then apply.

    :param awake: returns the nodes that answer; called only if they matter.
    :raises ClusterStoreUnreachableError: nothing was changed.
    """
    if settings is None or settings.cluster is None:
        return []
    store = open_shared_store(settings)
    if store is None:
        return []
    file = ClusterFile.load(settings.cluster)
    if file.witnesses is not None:
        return list(file.witnesses)

    @cache
    def zones() -> Mapping[str, str]:
        if file.zones:
            return file.zones
        if settings.ask_slurm and slurm_allocation.JOB_LABEL in job.labels:
            from cw_snapshot.coordinator.schedulers import slurm_client  # a restore must start quickly

            with dropping(CwError):  # the nodes' names and networks then spread the witnesses
                return slurm_client.switches()
        return file.zones

    replace_dead = partial(_with_living, cluster.nodes, set(awake()), zones)
    stored: list[str] = (store.update(KEY, replace_dead) or {})["nodes"]
    return stored


def _with_living(
    nodes: Mapping[str, str], awake: set[str], zones: Callable[[], Mapping[str, str]], old: Document | None
) -> Document:
    listed = (old or {}).get("nodes")
    present = [name for name in listed if isinstance(name, str)] if isinstance(listed, list) else []
    return dict(_WitnessListJson(schema=SCHEMA, nodes=choose(nodes, awake, present, zones)))


def choose(
    nodes: Mapping[str, str],
    awake: Collection[str],
    present: Sequence[str] = (),
    zones: Callable[[], Mapping[str, str]] = dict,
) -> list[str]:
    """Return the `present` witnesses that answer, and as many others as are needed. No I/O.

    Each new witness comes from the zone with the fewest witnesses. Ties go to the network with the fewest,
    and then to the node whose name sorts farthest from theirs, since neighbours by name tend to share a rack.
    A silent node is chosen only if too few answer.

    :param nodes: HOST:PORT of each node's agent.
    :param zones: returns the zone, rack or switch of the nodes for which it is known.
    """
    living = {node for node in awake if node in nodes}
    can_have_many = len(nodes) >= _MANY and len(living) >= _MANY - 1
    count = min(len(nodes), _MANY if can_have_many else _FEW)
    chosen = [node for node in dict.fromkeys(present) if node in living][:count]
    if len(chosen) == count:
        return chosen
    position = {node: index for index, node in enumerate(sorted(nodes, key=_natural))}
    zone_of = zones()
    network_of = {node: _network(address) for node, address in nodes.items()}

    def rank(in_zone: Counter[str | None], in_network: Counter[str], node: str) -> tuple[int, ...]:
        gaps = (abs(position[node] - position[other]) for other in chosen)
        distance = min((min(gap, len(position) - gap) for gap in gaps), default=0)
        if node in living:
            silence_penalty = 0
        elif node in present:
            silence_penalty = 1
        else:
            silence_penalty = 2
        return (
            silence_penalty,
            in_zone[zone_of.get(node)],
            in_network[network_of[node]],
            -distance,
            position[node],
        )

    while len(chosen) < count:
        in_zone = Counter(zone_of.get(node) for node in chosen)
        in_network = Counter(network_of[node] for node in chosen)
        chosen.append(min(position.keys() - chosen, key=partial(rank, in_zone, in_network)))
    return chosen


def _natural(name: str) -> list[tuple[int, str]]:
    """Return a sort key that puts n2 before n10."""
    return [(len(part) if part.isdecimal() else 0, part) for part in re.split(r"(\d+)", name)]


def _network(address: str) -> str:
    """Return the /24 or /64 of HOST:PORT, or for a host name its domain."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return str(ip_network((host, 64 if ":" in host else 24), strict=False))
    except ValueError:
        return host.partition(".")[2]
