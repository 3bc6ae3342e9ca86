"""Make a take's snapshot recoverable: copy each tree's share (`cache/shares.py`) from its node's cache to
that of a partner, and pin it on both, which protects it from eviction.

A one-node job's second copy goes to the first of the cluster file's next four nodes that has a cache.
"""

from __future__ import annotations

from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.caches.inventory import (
    SHORT_TIMEOUT,
    CacheInventory,
    EntryOnNodes,
    ask_caches,
)
from cw_snapshot.coordinator.cluster.caches.snapshots import mark_caches_in_use
from cw_snapshot.coordinator.config.open_repository import repository_name, repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.pins import CachePin, config_and_keys, is_same_repository
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare, Share, commit_keepers, partners
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.protocol.messages.take import PagesResult
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheChanges,
    CacheSettle,
)
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.errors import CwError
from cw_snapshot.legacy.index_replication import IndexReplication
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, encode_commit
from cw_snapshot.storage.format.index import ChunkIndex

_PARTNERS_ASKED = 4


class Replication:
    """Copies the snapshot of one take between the nodes' caches, so that two nodes have each piece. Create it
    before the pause.

    A problem with the caches never fails the take; the reason is only recorded in `why_not`.

    :param everywhere: look for the job's older snapshots on all nodes. A job of one container has no record
        that says where it has been, so its restore could not tell that their caches are out of date.
    """

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        op: Operation,
        nodes: Sequence[str],
        repository: Repository,
        *,
        everywhere: bool = False,
    ) -> None:
        self._cluster, self._settings, self._repository = cluster, settings, repository
        self._job, self.entry = op.job, op.id
        self._nodes = list(dict.fromkeys(nodes))
        self._pinned = False
        self._small = config_and_keys(repository.backend)
        mark_caches_in_use(settings)
        others = self._neighbours() if len(self._nodes) == 1 else []
        asked = list(cluster.nodes) if everywhere else [*self._nodes, *others]
        inventory = CacheInventory(cluster, asked, op.job, SHORT_TIMEOUT if others else CALL_TIMEOUT)
        self._caching = list(inventory.limits)
        older = [
            one
            for one in inventory.pinned.values()
            if one.pin.repository == repository_name(settings)
            or is_same_repository(one.pin.small, self._small)
        ]
        self._older = [*inventory.unpinned, *(one.entry for one in older)]
        cached_commits = [one.pin.snapshot for one in older]
        self.before = tuple(dict.fromkeys([*repository.predecessors(op.job), *cached_commits]))
        """The ids of the job's earlier snapshots, durable or cached. The new commit lists them, which orders
        the snapshots without a clock.
        """
        self._nodes += [node for node in others if node in inventory.limits][:1]
        self._partner = partners(self._nodes)
        self._know_shares = inventory.older_agents.isdisjoint(self._nodes)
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

    def replicate(self, pending: Commit, index: ChunkIndex, trees: Mapping[str, PagesResult]) -> bool:
        """Copy each object of the snapshot to a second node's cache, and mark the snapshot complete there.
        Call it once all trees are in their own nodes' caches. Return whether that worked.

        :param index: the chunks that the store had before this take, if the take has loaded them.
        :param trees: each participant's result.
        """
        troubles = [f"{name}: {tree['uncached']}" for name, tree in trees.items() if "uncached" in tree]
        by_manifest = {tree["manifest"]: tree.get("share", {}) for tree in trees.values()}
        shares = [by_manifest[tree.digest] for tree in pending.nodes]
        try:
            self.why_not = "; ".join(troubles) or self._replicate(pending, index, shares)
        except InterruptedBySignalError:
            raise
        except CwError as error:
            self.why_not = " ".join([error.message, *error.evidence])
        self._pinned = not self.why_not
        return self._pinned

    def _replicate(self, pending: Commit, index: ChunkIndex, shares: Sequence[Share]) -> str:
        sealed = b64encode(encode_commit(pending, self._repository.cipher)).decode()
        small = {**self._small, pending.ref.name: sealed}
        pin = CachePin(self._job, pending.snapshot, repository_name(self._settings) or "", {}, small)
        entry = EntryOnNodes(self._cluster, self._job, self.entry, repository_url(self._settings))
        by_shares = all(shares) and self._know_shares
        inventory = CacheInventory(self._cluster, self._nodes, self._job, CALL_TIMEOUT, names=not by_shares)
        if obstacle := self._obstacle(inventory):
            return obstacle
        if not by_shares:
            known = index if index.packs else self._repository.load_index()
            return IndexReplication(entry, self._nodes, self._repository, inventory).run(pending, known, pin)
        self._copy_shares(entry, pending, shares, inventory)
        held: dict[str, dict[str, Share]] = {node: {} for node in self._nodes}
        for number, (tree, share) in enumerate(zip(pending.nodes, shares, strict=True)):
            held[tree.node][str(number)] = held[self._partner[tree.node]][str(number)] = share
        keepers = commit_keepers(self._nodes)
        pins = {
            node: replace(pin, small=small if node in keepers else self._small, shares=own, trees=len(shares))
            for node, own in held.items()
        }
        entry.pin(pins, pending, {})
        return ""

    def _copy_shares(
        self, entry: EntryOnNodes, pending: Commit, shares: Sequence[Share], inventory: CacheInventory
    ) -> None:
        """Have each node complete the shares of its trees, and then its partner copy them.

        A node lacks the packs that it reused but did not cache. The members of its group may have them, or
        their partners.
        """
        node_of = {tree.locations: tree.node for tree in pending.nodes}
        own: dict[str, list[HeldShare]] = defaultdict(list)
        second: dict[str, list[HeldShare]] = defaultdict(list)
        for tree, share in zip(pending.nodes, shares, strict=True):
            group = [tree.node, *(node_of[peer] for peer in tree.peers)]
            near = dict.fromkeys([*group, *(self._partner[node] for node in group)])
            own[tree.node].append(HeldShare(share, list(near)))
            second[self._partner[tree.node]].append(HeldShare(share, [tree.node]))
        nothing = CacheLocations(self._job, {}, {})
        for wanted in (own, second):
            entry.fill({node: nothing.with_shares(some, inventory.peers) for node, some in wanted.items()})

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
