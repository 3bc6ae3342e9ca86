"""Making a take recoverable: all that it needs goes to two nodes, and is pinned there."""

from __future__ import annotations

from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, replace

import numpy as np

from cw_snapshot.coordinator.cache.node_cache import DURABLE, SUPERSEDED
from cw_snapshot.coordinator.cache.pins import CachePin, choose_replica_nodes, config_and_keys
from cw_snapshot.coordinator.cache.read_backend import NearestFirstBackend
from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster, answers_of
from cw_snapshot.coordinator.cluster.cache_inventory import SHORT_TIMEOUT, CacheInventory, ask_caches
from cw_snapshot.coordinator.cluster.cached_snapshots import mark_caches_in_use
from cw_snapshot.coordinator.open_repository import repository_name, repository_url
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.transport import Facts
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
"""Even with the smallest chunks, such an index fits into a message to an agent."""
_Needs = dict[str, Counter[str]]
"""By object: how much of it each node needs."""


class Replication:
    """The caches' part in one take. Create it before the pause. Trouble with them only sets `why_not`."""

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        op: Operation,
        nodes: Sequence[str],
        repository: Repository,
    ) -> None:
        self._cluster, self._settings, self._repository = cluster, settings, repository
        self._job, self.shelf = op.job, op.id
        self._nodes = list(dict.fromkeys(nodes))
        self._pinned = False
        self._small = config_and_keys(repository.backend)
        mark_caches_in_use(settings)
        others = self._neighbours() if len(self._nodes) == 1 else []
        stock = CacheInventory(
            cluster, [*self._nodes, *others], op.job, SHORT_TIMEOUT if others else CALL_TIMEOUT
        )
        self._caching = list(stock.limits)
        older = [
            one
            for one in stock.pinned.values()
            if one.pin.repository == repository_name(settings)
            or one.pin.small[layout.CONFIG] == self._small[layout.CONFIG]
        ]
        self._older = [*stock.unpinned, *(one.shelf for one in older)]
        drafts = [one.pin.snapshot for one in older]
        self.before = tuple(dict.fromkeys([*repository.predecessors(op.job), *drafts]))
        """For the commit."""
        self._nodes += [node for node in others if node in stock.limits][:1]
        self.why_not = self._obstacle(stock)
        """Why the snapshot will only be durable."""
        if not self.why_not and len(self._nodes) == 1:
            self.why_not = f"no other node offers a cache (asked: {', '.join(others) or 'none'})"

    def _neighbours(self) -> list[str]:
        ring = list(self._cluster.nodes)
        at = ring.index(self._nodes[0])
        return [*ring[at + 1 :], *ring[:at]][:_PARTNERS_ASKED]

    def _obstacle(self, stock: CacheInventory) -> str:
        return "; ".join(
            stock.errors[node].message if node in stock.errors else f"{node} has no cache (`cache_size`)"
            for node in self._nodes
            if node not in stock.limits
        )

    def replicate(self, draft: Commit, index: ChunkIndex, facts: Mapping[str, Facts]) -> bool:
        """Once all trees are in their nodes' caches: copy and pin. Returns whether that worked.

        :param index: of the chunks that the store had before.
        :param facts: what the members have reported.
        """
        troubles = [f"{member}: {told['uncached']}" for member, told in facts.items() if "uncached" in told]
        try:
            self.why_not = "; ".join(troubles) or self._replicate(draft, index)
        except InterruptedBySignalError:
            raise
        except CwError as error:
            self.why_not = " ".join([error.message, *error.evidence])
        self._pinned = not self.why_not
        return self._pinned

    def _replicate(self, draft: Commit, index: ChunkIndex) -> str:
        stock = CacheInventory(self._cluster, self._nodes, self._job, CALL_TIMEOUT)
        if obstacle := self._obstacle(stock):
            return obstacle
        packs, needs = self._needs(draft, index, stock)
        sizes = {layout.pack_name(pack.digest): pack.size for pack in packs}
        sizes |= {layout.manifest_name(tree.digest): tree.size for tree in draft.nodes}
        sizes |= self._put_indexes(packs, stock)
        shares: dict[str, dict[str, int]] = {node: {} for node in self._nodes}
        from_store: dict[str, dict[str, int]] = defaultdict(dict)
        for name, size in sizes.items():
            first, second = choose_replica_nodes(
                self._nodes, stock.having.get((name, size), ()), needs.get(name, {})
            )
            shares[first][name] = shares[second][name] = size
            if (name, size) not in stock.having:
                from_store[first][name] = size
        for node, share in shares.items():
            if (needed := sum(share.values())) > stock.limits[node]:
                return f"the cache of {node} is too small for its share of {needed >> 20} MiB (`cache_size`)"
        self._fill(from_store, stock)
        stock.having |= {one: [node] for node, share in from_store.items() for one in share.items()}
        self._fill(shares, stock)
        sealed = b64encode(encode_commit(draft, self._repository.sealer)).decode()
        small = {**self._small, draft.ref.name: sealed}
        pin = CachePin(
            self._job, draft.snapshot, repository_name(self._settings) or "", sizes, small
        ).to_json()
        members = {tree.node for tree in draft.nodes}
        self._ask(
            "pin", {n: {"pin": pin, "names": list(shares[n]), "partner": n not in members} for n in shares}
        )
        return ""

    def _needs(
        self, draft: Commit, known: ChunkIndex, stock: CacheInventory
    ) -> tuple[list[IndexedPack], _Needs]:
        """The packs that hold the snapshot's chunks, and who needs them."""
        where = replace(stock.locations(dict(sorted(stock.having))), whole=True)
        needs: _Needs = defaultdict(Counter)
        with closing(NearestFirstBackend(repository_url(self._settings), where)) as backend:
            cached = Repository(backend, self._repository.config)
            new = [pack for digest in draft.indexes for pack in cached.read_index(digest)]
            indexes = (ChunkIndex(new), known)
            for tree in draft.nodes:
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

    def _put_indexes(self, packs: Sequence[IndexedPack], stock: CacheInventory) -> dict[str, int]:
        """The snapshot's own list of chunks, which the store never gets. Returns bytes by name."""
        sizes = {}
        for turn, at in enumerate(range(0, len(packs), _PACKS_PER_INDEX)):
            data = encode_index(packs[at : at + _PACKS_PER_INDEX], self._repository.sealer)
            name, node = layout.index_name(layout.content_digest(data)), self._nodes[turn % len(self._nodes)]
            self._ask("put", {node: {"name": name, "data": b64encode(data).decode()}})
            sizes[name], stock.having[name, len(data)] = len(data), [node]
        return sizes

    def _fill(self, shares: Mapping[str, Mapping[str, int]], stock: CacheInventory) -> None:
        store = repository_url(self._settings)
        self._ask("fill", {n: {"store": store, "where": asdict(stock.locations(shares[n]))} for n in shares})

    def _ask(self, step: str, questions: Mapping[str, Facts]) -> None:
        common = {"step": step, "job": self._job, "shelf": self.shelf}
        answers_of(ask_caches(self._cluster, {n: common | q for n, q in questions.items()}, deadlines.PAGES))

    def drop_older(self) -> None:
        """The snapshot is recoverable, or the job is over."""
        self._update_entries({"remove": self._older})

    def committed(self) -> None:
        """The snapshot is durable. If it is not cached, older ones stay until their room is needed."""
        uncached = {"remove": [self.shelf], SUPERSEDED: self._older}
        self._update_entries({DURABLE: [self.shelf]} if self._pinned else uncached)

    def _update_entries(self, what: Facts) -> None:
        question = {"step": "settle", "job": self._job, **what}
        ask_caches(self._cluster, dict.fromkeys(self._caching, question), SHORT_TIMEOUT)
