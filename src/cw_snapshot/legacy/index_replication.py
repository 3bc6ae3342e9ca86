"""Make a snapshot recoverable, with each of its objects in two nodes' caches, when some agent is too old for
today's way.

In each cache, a take has an *entry*, the folder with its objects. A *pin* is the file that describes the
snapshot, and says that the entry is complete on that node. The *store* is the repository's folder or bucket.

Today's agents copy each tree's objects as one unit (coordinator/dataplane/cache/shares.py). Here instead, the
coordinator finds the snapshot's packs in the chunk index, and chooses two nodes for each. Every pin names all
objects, so this serves some tens of nodes at most.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace

import numpy as np

from cw_snapshot.coordinator.cluster.caches.inventory import CacheInventory, EntryOnNodes
from cw_snapshot.coordinator.dataplane.cache.pins import CachePin, choose_replica_nodes
from cw_snapshot.coordinator.dataplane.cache.read_backend import NearestFirstBackend
from cw_snapshot.errors import InternalError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack, encode_index
from cw_snapshot.storage.read.reader import load_manifest

_PACKS_PER_INDEX = 64
"""How many packs one object of a cached snapshot's chunk index lists. Even with the smallest chunks, such an
object fits into a message to an agent.
"""
_Needs = dict[str, Counter[str]]
"""By pack name, then by node name: how many of the pack's chunks belong to the snapshot of that
node's tree.
"""


@dataclass(frozen=True)
class IndexReplication:
    """Copies one snapshot between the caches of `nodes`, object by object."""

    entry: EntryOnNodes
    nodes: Sequence[str]
    repository: Repository
    inventory: CacheInventory
    """What these nodes have cached. Its `having` lists the nodes that hold each object, by name and size. The
    methods here add to it, so that later steps find the new copies.
    """

    def run(self, pending: Commit, index: ChunkIndex, pin: CachePin) -> str:
        """Copy and pin the snapshot. Return why that is impossible, or "".

        :param pending: the commit that the take is going to write.
        :param index: the chunks that the store had before this take.
        """
        inventory = self.inventory
        packs, needs = self._needs(pending, index)
        sizes = {layout.pack_name(pack.digest): pack.size for pack in packs}
        sizes |= {layout.manifest_name(tree.digest): tree.size for tree in pending.nodes}
        sizes |= self._put_indexes(packs)

        objects_by_node: dict[str, dict[str, int]] = {node: {} for node in self.nodes}
        from_store: dict[str, dict[str, int]] = defaultdict(dict)
        for name, size in sizes.items():
            first, second = choose_replica_nodes(
                self.nodes, inventory.having.get((name, size), ()), needs.get(name, {})
            )
            objects_by_node[first][name] = size
            objects_by_node[second][name] = size
            if (name, size) not in inventory.having:
                from_store[first][name] = size
        for node, objects in objects_by_node.items():
            needed_bytes = sum(objects.values())
            if needed_bytes > inventory.limits[node]:
                needed_mib = needed_bytes >> 20
                return f"the cache of {node} is too small for its share of {needed_mib} MiB (`cache_size`)"

        # An object that no cache has is fetched from the store once, by its first node. The second node then
        # copies it from there.
        self.entry.fill({node: inventory.locations(objects) for node, objects in from_store.items()})
        for node, objects in from_store.items():
            for name, size in objects.items():
                inventory.having[name, size] = [node]
        self.entry.fill({node: inventory.locations(objects) for node, objects in objects_by_node.items()})
        self.entry.pin(dict.fromkeys(objects_by_node, replace(pin, objects=sizes)), pending, objects_by_node)
        return ""

    def _needs(self, pending: Commit, store_index: ChunkIndex) -> tuple[list[IndexedPack], _Needs]:
        """Return the packs that hold the snapshot's chunks, and which nodes need them."""
        locations = replace(self.inventory.locations(dict(sorted(self.inventory.having))), whole=True)
        needs: _Needs = defaultdict(Counter)
        with closing(NearestFirstBackend(self.entry.store, locations)) as backend:
            cached = Repository(backend, self.repository.config)
            new_packs = [pack for digest in pending.indexes for pack in cached.read_index(digest)]
            indexes = (ChunkIndex(new_packs), store_index)
            for tree in pending.nodes:
                chunks = load_manifest(cached, tree.ref).chunks
                for index in indexes:
                    rows = index.find(chunks)  # negative for a chunk that this index lacks
                    packs, counts = np.unique(index.locations(rows[rows >= 0]).pack, return_counts=True)
                    for pack, count in zip(packs, counts, strict=True):
                        needs[layout.pack_name(index.packs[pack])][tree.node] += int(count)
                    chunks = chunks[rows < 0]
                if len(chunks):
                    raise InternalError(
                        what=f"{len(chunks)} chunks of {tree.node} are missing from the index"
                    )
        old_rows = [row for row, digest in enumerate(store_index.packs) if layout.pack_name(digest) in needs]
        return [*new_packs, *store_index.indexed_packs(old_rows)], needs

    def _put_indexes(self, packs: Sequence[IndexedPack]) -> dict[str, int]:
        """Write an index of which pack holds each of the snapshot's chunks into the caches; the store never
        gets it. Return the size of each index object, by name.
        """
        sizes = {}
        for turn, start in enumerate(range(0, len(packs), _PACKS_PER_INDEX)):
            index_bytes = encode_index(packs[start : start + _PACKS_PER_INDEX], self.repository.cipher)
            name = layout.index_name(layout.content_digest(index_bytes))
            node = self.nodes[turn % len(self.nodes)]
            self.entry.put(node, name, index_bytes)
            sizes[name] = len(index_bytes)
            self.inventory.having[name, len(index_bytes)] = [node]
        return sizes
