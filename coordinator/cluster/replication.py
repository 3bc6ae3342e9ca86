"""Make a take's snapshot recoverable: copy each of its packs, indexes and manifests to the caches of two
nodes, and mark it complete there, which protects it from eviction.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, replace

import numpy as np

from cw_snapshot.coordinator.cache.pins import CachePin, choose_replica_nodes, config_and_keys
from cw_snapshot.coordinator.cache.read_backend import NearestFirstBackend
from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster, answers_of
from cw_snapshot.coordinator.cluster.cache_inventory import SHORT_TIMEOUT, CacheInventory, ask_caches
from cw_snapshot.coordinator.cluster.cached_snapshots import mark_caches_in_use
from cw_snapshot.coordinator.open_repository import repository_name, repository_url
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.take import TakenTree
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheChanges,
    CacheEntryQuestion,
    CacheFill,
    CachePinning,
    CachePut,
    CacheQuestion,
    CacheSettle,
)
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.signals import InterruptedBySignalError
from cw_snapshot.errors import CwError, InternalError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, encode_commit
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack, encode_index
from cw_snapshot.storage.read.reader import load_manifest

_PARTNERS_ASKED = 4
_PACKS_PER_INDEX = 64
"""How many packs one object of a cached snapshot's chunk index lists. Even with the smallest chunks, such an
object fits into a message to an agent.
"""
_Needs = dict[str, Counter[str]]
"""By pack name, then by node name: how many of the pack's chunks belong to the snapshot of that
node's tree.
"""


class Replication:
    """Copies the snapshot of one take between the nodes' caches, so that two nodes have each piece. Create it
    before the pause.

    A problem with the caches never fails the take; the reason is only recorded in `why_not`.
    """

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        op: Operation,
        nodes: Sequence[str],
        repository: Repository,
    ) -> None:
        self._cluster, self._settings, self._repository = cluster, settings, repository
        self._job, self.entry = op.job, op.id
        self._nodes = list(dict.fromkeys(nodes))
        self._pinned = False
        self._small = config_and_keys(repository.backend)
        mark_caches_in_use(settings)
        others = self._neighbours() if len(self._nodes) == 1 else []
        inventory = CacheInventory(
            cluster, [*self._nodes, *others], op.job, SHORT_TIMEOUT if others else CALL_TIMEOUT
        )
        self._caching = list(inventory.limits)
        older = [
            one
            for one in inventory.pinned.values()
            if one.pin.repository == repository_name(settings)
            or one.pin.small[layout.CONFIG] == self._small[layout.CONFIG]
        ]
        self._older = [*inventory.unpinned, *(one.entry for one in older)]
        cached_commits = [one.pin.snapshot for one in older]
        self.before = tuple(dict.fromkeys([*repository.predecessors(op.job), *cached_commits]))
        """The ids of the job's earlier snapshots, durable or cached. The new commit lists them, which orders
        the snapshots without a clock.
        """
        self._nodes += [node for node in others if node in inventory.limits][:1]
        self.why_not = self._obstacle(inventory)
        """Why the snapshot won't be cached; empty if it will."""
        if not self.why_not and len(self._nodes) == 1:
            self.why_not = f"no other node offers a cache (asked: {', '.join(others) or 'none'})"

    def _neighbours(self) -> list[str]:
        ring = list(self._cluster.nodes)
        at = ring.index(self._nodes[0])
        return [*ring[at + 1 :], *ring[:at]][:_PARTNERS_ASKED]

    def _obstacle(self, inventory: CacheInventory) -> str:
        return "; ".join(
            inventory.errors[node].message
            if node in inventory.errors
            else f"{node} has no cache (`cache_size`)"
            for node in self._nodes
            if node not in inventory.limits
        )

    def replicate(self, pending: Commit, index: ChunkIndex, trees: Mapping[str, TakenTree]) -> bool:
        """Copy each object of the snapshot to a second node's cache, and mark the snapshot complete there.
        Call it once all trees are in their own nodes' caches. Return whether that worked.

        :param index: the chunks that the store had before this take.
        :param trees: each participant's result.
        """
        troubles = [f"{name}: {tree['uncached']}" for name, tree in trees.items() if "uncached" in tree]
        try:
            self.why_not = "; ".join(troubles) or self._replicate(
                pending, index if index.packs else self._repository.load_index()
            )
        except InterruptedBySignalError:
            raise
        except CwError as error:
            self.why_not = " ".join([error.message, *error.evidence])
        self._pinned = not self.why_not
        return self._pinned

    def _replicate(self, pending: Commit, index: ChunkIndex) -> str:
        inventory = CacheInventory(self._cluster, self._nodes, self._job, CALL_TIMEOUT)
        if obstacle := self._obstacle(inventory):
            return obstacle
        packs, needs = self._needs(pending, index, inventory)
        sizes = {layout.pack_name(pack.digest): pack.size for pack in packs}
        sizes |= {layout.manifest_name(tree.digest): tree.size for tree in pending.nodes}
        sizes |= self._put_indexes(packs, inventory)
        shares: dict[str, dict[str, int]] = {node: {} for node in self._nodes}
        from_store: dict[str, dict[str, int]] = defaultdict(dict)
        for name, size in sizes.items():
            first, second = choose_replica_nodes(
                self._nodes, inventory.having.get((name, size), ()), needs.get(name, {})
            )
            shares[first][name] = shares[second][name] = size
            if (name, size) not in inventory.having:
                from_store[first][name] = size
        for node, share in shares.items():
            if (needed := sum(share.values())) > inventory.limits[node]:
                return f"the cache of {node} is too small for its share of {needed >> 20} MiB (`cache_size`)"
        self._fill(from_store, inventory)
        inventory.having |= {one: [node] for node, share in from_store.items() for one in share.items()}
        self._fill(shares, inventory)
        sealed = b64encode(encode_commit(pending, self._repository.cipher)).decode()
        small = {**self._small, pending.ref.name: sealed}
        pin = CachePin(
            self._job, pending.snapshot, repository_name(self._settings) or "", sizes, small
        ).to_json()
        with_trees = {tree.node for tree in pending.nodes}
        questions: dict[str, CachePinning] = {
            n: {
                "step": "pin",
                **self._own_entry,
                "pin": pin,
                "names": list(share),
                "partner": n not in with_trees,
            }
            for n, share in shares.items()
        }
        self._ask(questions)
        return ""

    def _needs(
        self, pending: Commit, known: ChunkIndex, inventory: CacheInventory
    ) -> tuple[list[IndexedPack], _Needs]:
        """Return the packs that hold the snapshot's chunks, and which nodes need them."""
        where = replace(inventory.locations(dict(sorted(inventory.having))), whole=True)
        needs: _Needs = defaultdict(Counter)
        with closing(NearestFirstBackend(repository_url(self._settings), where)) as backend:
            cached = Repository(backend, self._repository.config)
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
                    raise InternalError(what=f"{len(chunks)} chunks of {tree.node} are in no index")
        old = [row for row, digest in enumerate(known.packs) if layout.pack_name(digest) in needs]
        return [*new, *known.indexed_packs(old)], needs

    def _put_indexes(self, packs: Sequence[IndexedPack], inventory: CacheInventory) -> dict[str, int]:
        """Write an index of which pack holds each of the snapshot's chunks into the caches; the store never
        gets it. Return the size of each index object, by name.
        """
        sizes = {}
        for turn, at in enumerate(range(0, len(packs), _PACKS_PER_INDEX)):
            data = encode_index(packs[at : at + _PACKS_PER_INDEX], self._repository.cipher)
            name, node = layout.index_name(layout.content_digest(data)), self._nodes[turn % len(self._nodes)]
            put: CachePut = {"step": "put", **self._own_entry, "name": name, "data": b64encode(data).decode()}
            self._ask({node: put})
            sizes[name], inventory.having[name, len(data)] = len(data), [node]
        return sizes

    def _fill(self, shares: Mapping[str, Mapping[str, int]], inventory: CacheInventory) -> None:
        store = repository_url(self._settings)
        questions: dict[str, CacheFill] = {
            n: {
                "step": "fill",
                **self._own_entry,
                "store": store,
                "where": asdict(inventory.locations(share)),
            }
            for n, share in shares.items()
        }
        self._ask(questions)

    @property
    def _own_entry(self) -> CacheEntryQuestion:
        return {"job": self._job, "shelf": self.entry}

    def _ask(self, questions: Mapping[str, CacheQuestion]) -> None:
        answers_of(ask_caches(self._cluster, questions, deadlines.PAGES))

    def drop_older(self) -> None:
        """Remove the job's older snapshots from the caches, once this one is recoverable or the job has
        ended.
        """
        self._update_entries({"remove": self._older})

    def committed(self) -> None:
        """Tell the nodes' caches that the new snapshot is durable. If it could not be cached, the job's older
        cached snapshots stay until their room is needed.
        """
        uncached: CacheChanges = {"remove": [self.entry], "superseded": self._older}
        self._update_entries({"durable": [self.entry]} if self._pinned else uncached)

    def _update_entries(self, what: CacheChanges) -> None:
        question: CacheSettle = {"step": "settle", "job": self._job, **what}
        ask_caches(self._cluster, dict.fromkeys(self._caching, question), SHORT_TIMEOUT)
