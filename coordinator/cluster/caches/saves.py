"""Leaves a save in the nodes' caches, so that its job need not wait for the upload (P6).

Each tree's share gets one *holder*: its own node if that outlives the job, or else a node outside the job.
The holders' agents upload the save and commit it (`node/saves/`). A holder keeps only the packs that the save
has written. Fetching those that it reuses would put the repository back into the notice's path.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import cycle

from cw_snapshot.coordinator.cluster.caches.inventory import SHORT_TIMEOUT, CacheInventory
from cw_snapshot.coordinator.cluster.caches.replication import Replication
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare, Share, commit_keepers
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.protocol.messages.take import PagesResult
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger(__name__)
_EXTRA_CANDIDATES = 4
"""So many more nodes are asked than holders are needed, since some may have no cache on a disk."""


@dataclass(frozen=True, slots=True)
class CachedSave:
    caches: Replication
    holder_of: Mapping[str, str]
    """By each of the job's nodes."""
    peers: Mapping[str, tuple[str, int, str]]
    """As `CacheInventory.peers`."""

    @classmethod
    def choose(cls, caches: Replication, *, nodes_stay: bool) -> CachedSave | None:
        """Choose the holders, before the pause. Return None if the save has to go to the repository."""
        nodes = caches.job_nodes
        without_disk = [node for node in nodes if node not in caches.inventory.keeping_saves]
        if without_disk:
            _log.info("the save is not cached: %s has no cache on a disk", nodes_text(without_disk))
            return None
        holders = nodes if nodes_stay else _outside_holders(caches)
        if not holders:
            _log.info("the save is not cached: its nodes may vanish, and no other has a cache on a disk")
            return None
        return cls(caches, dict(zip(nodes, cycle(holders))), caches.inventory.peers)

    def pin(self, pending: Commit, trees: Mapping[str, PagesResult]) -> bool:
        """Have the holders fetch and pin their shares. Return whether all have.

        Otherwise the take uploads as any other. Holders that have pinned then upload too, which does no harm.
        """
        by_manifest = {tree["manifest"]: tree for tree in trees.values()}
        held: dict[str, dict[str, Share]] = defaultdict(dict)
        copies: dict[str, list[HeldShare]] = defaultdict(list)
        for number, tree in enumerate(pending.nodes):
            result = by_manifest[tree.digest]
            if "uncached" in result:
                _log.info("the save is not cached: %s: %s", tree.node, result["uncached"])
                return False
            holder = self.holder_of[tree.node]
            held[holder][str(number)] = result["share"]
            if holder != tree.node:
                copies[holder].append(HeldShare(result["share"], [tree.node]))

        entry = self.caches.entry_on_nodes
        nowhere = CacheLocations(pending.job, peers={}, objects={})
        keepers = commit_keepers(held)
        pins = {
            holder: replace(
                self.caches.pin_for(pending, has_commit=holder in keepers),
                shares=shares,
                trees=len(pending.nodes),
            )
            for holder, shares in held.items()
        }
        try:
            entry.fill({holder: nowhere.with_shares(shares, self.peers) for holder, shares in copies.items()})
            entry.pin(pins, pending, awaits_upload=True)
        except InterruptedBySignalError:
            raise
        except CwError as error:
            _log.info("the save is not cached: %s", error.message)
            return False
        _log.info("the save %s is in the caches of %s", pending.snapshot, nodes_text(sorted(held)))
        return True

    def tidy(self) -> None:
        """Free the room of all that the pinned save does not need. Call it after the take's last phase."""
        self.caches.drop_older(only_durable=True)
        self.caches.drop_own([node for node, holder in self.holder_of.items() if holder != node])


def _outside_holders(caches: Replication) -> list[str]:
    """Return nodes outside the job that can keep a save, those of other zones first."""
    cluster = caches.entry_on_nodes.cluster
    own = set(caches.job_nodes)
    ring = list(cluster.nodes)
    position = ring.index(caches.job_nodes[0])
    outside = [node for node in (*ring[position:], *ring[:position]) if node not in own]
    own_zones = {cluster.zones.get(node) for node in own}
    outside.sort(key=lambda node: cluster.zones.get(node) in own_zones)
    candidates = outside[: len(own) + _EXTRA_CANDIDATES]
    inventory = CacheInventory(cluster, candidates, caches.entry_on_nodes.job, SHORT_TIMEOUT)
    return [node for node in candidates if node in inventory.keeping_saves]
