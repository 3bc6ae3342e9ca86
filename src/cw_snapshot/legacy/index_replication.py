"""Make a snapshot recoverable when some agent is of a release that knows no shares (`cache/shares.py`).

The coordinator then finds the snapshot's packs in the index, and chooses two nodes for each. Every pin names
all objects, so this serves some tens of nodes at most.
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
    """What these nodes have, with the names of all objects."""

    def run(self, pending: Commit, index: ChunkIndex, pin: CachePin) -> str:
        """Copy and pin the snapshot. Return why that is impossible, or "".

        :param index: the chunks that the store had before this take.
        """
        inventory = self.inventory
        packs, needs = self._needs(pending, index)
        sizes = {layout.pack_name(pack.digest): pack.size for pack in packs}
        sizes |= {layout.manifest_name(tree.digest): tree.size for tree in pending.nodes}
        sizes |= self._put_indexes(packs)
        held: dict[str, dict[str, int]] = {node: {} for node in self.nodes}
        from_store: dict[str, dict[str, int]] = defaultdict(dict)
        for name, size in sizes.items():
            first, second = choose_replica_nodes(
                self.nodes, inventory.having.get((name, size), ()), needs.get(name, {})
            )
            held[first][name] = held[second][name] = size
            if (name, size) not in inventory.having:
                from_store[first][name] = size
        for node, objects in held.items():
            needed = sum(objects.values())
            if needed > inventory.limits[node]:
                return f"the cache of {node} is too small for its share of {needed >> 20} MiB (`cache_size`)"
        self.entry.fill({node: inventory.locations(objects) for node, objects in from_store.items()})
        inventory.having |= {one: [node] for node, objects in from_store.items() for one in objects.items()}
        self.entry.fill({node: inventory.locations(objects) for node, objects in held.items()})
        self.entry.pin(dict.fromkeys(held, replace(pin, objects=sizes)), pending, held)
        return ""

    def _needs(self, pending: Commit, known: ChunkIndex) -> tuple[list[IndexedPack], _Needs]:
        """Return the packs that hold the snapshot's chunks, and which nodes need them."""
        where = replace(self.inventory.locations(dict(sorted(self.inventory.having))), whole=True)
        needs: _Needs = defaultdict(Counter)
        with closing(NearestFirstBackend(self.entry.store, where)) as backend:
            cached = Repository(backend, self.repository.config)
            new = [pack for digest in pending.indexes for pack in cached.read_index(digest)]
            indexes = (ChunkIndex(new), known)
            for tree in pending.nodes:
                chunks = load_manifest(cached, tree.ref).chunks
                for index in indexes:
                    rows = index.find(chunks)
                    used = np.unique(index.locations(rows[rows >= 0]).pack, return_counts=True)
                    for pack, count in zip(*used, strict=True):
                        needs[layout.pack_name(index.packs[pack])][tree.node] += int(count)
                    chunks = chunks[rows < 0]
                if len(chunks):
                    raise InternalError(
                        what=f"{len(chunks)} chunks of {tree.node} are missing from the index"
                    )
        old = [row for row, digest in enumerate(known.packs) if layout.pack_name(digest) in needs]
        return [*new, *known.indexed_packs(old)], needs

    def _put_indexes(self, packs: Sequence[IndexedPack]) -> dict[str, int]:
        """Write an index of which pack holds each of the snapshot's chunks into the caches; the store never
        gets it. Return the size of each index object, by name.
        """
        sizes = {}
        for turn, at in enumerate(range(0, len(packs), _PACKS_PER_INDEX)):
            data = encode_index(packs[at : at + _PACKS_PER_INDEX], self.repository.cipher)
            name = layout.index_name(layout.content_digest(data))
            node = self.nodes[turn % len(self.nodes)]
            self.entry.put(node, name, data)
            sizes[name], self.inventory.having[name, len(data)] = len(data), [node]
        return sizes
