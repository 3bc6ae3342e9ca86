"""Make a take's snapshot recoverable, by copying each tree's data to the cache of a second node, its partner.

A take writes to one entry in each node's cache. A tree's share is the repository objects that it needs. Once
a node has its own shares and its second copies, it pins the entry: it stores a file that describes the
snapshot and prevents its eviction.

A one-node job's second copy goes to the first of the cluster file's next four nodes that has a cache. The
next four in other zones come before those.
"""

from __future__ import annotations

from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.caches.inventory import (
    SHORT_TIMEOUT,
    CacheInventory,
    EntryOnNodes,
    ask_caches,
)
from cw_snapshot.coordinator.cluster.caches.snapshots import mark_caches_in_use
from cw_snapshot.coordinator.cluster.mirrors import holders_of
from cw_snapshot.coordinator.config.open_repository import repository_name, repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import AWAITS_UPLOAD, DURABLE
from cw_snapshot.coordinator.dataplane.cache.pins import CachePin, config_and_keys, is_same_repository
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare, Share, commit_keepers
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.protocol.messages.take import PagesResult
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheChanges,
    CacheSettle,
)
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, encode_commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.inventory import PinnedSnapshot

_PARTNERS_ASKED = 4
_REASONS_SHOWN = 4


class Replication:
    """Copies the snapshot of one take between the nodes' caches, so that two nodes have each piece. Create it
    before the pause.

    A problem with the caches never fails the take; the reason is only recorded in `why_not`. A cache that
    fails during the take costs only its own copies.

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
        self._cluster = cluster
        self._settings = settings
        self._repository = repository
        self._job = op.job
        self.entry = op.id
        self.entry_on_nodes = EntryOnNodes(cluster, op.job, op.id, repository_url(settings))
        self.job_nodes = list(dict.fromkeys(nodes))
        self._nodes = list(self.job_nodes)
        """The nodes that are to cache the snapshot: the job's, and the partner of a one-node job."""
        self._failed_caches: dict[str, str] = {}
        """The nodes whose caches have failed, each with its reason. They keep nothing of this take, so that
        a full one has room for the next.
        """
        self._pinned_on: list[str] = []
        """The nodes that have pinned their part."""
        self._config_and_keys = config_and_keys(repository.backend)
        mark_caches_in_use(settings)

        partner_candidates = self._partner_candidates() if len(self._nodes) == 1 else []
        nodes_to_ask = list(cluster.nodes) if everywhere else [*self._nodes, *partner_candidates]
        inventory = CacheInventory(
            cluster, nodes_to_ask, op.job, SHORT_TIMEOUT if partner_candidates else CALL_TIMEOUT
        )
        self.inventory = inventory
        """What the nodes had cached before this take."""
        self._nodes_with_cache = list(inventory.limits)  # only a node with a cache reports a size limit

        older = self._pinned_for_repository(inventory)
        self._older = older
        self._older_entries = [*inventory.unpinned, *(pinned.entry for pinned in older)]
        cached_commits = [pinned.pin.snapshot for pinned in older]
        self.before = tuple(dict.fromkeys([*repository.predecessors(op.job), *cached_commits]))
        """The ids of the job's earlier snapshots, durable or cached. The new commit lists them, which orders
        the snapshots without a clock.
        """

        partners_with_cache = [node for node in partner_candidates if node in self._nodes_with_cache]
        self._nodes += partners_with_cache[:1]
        self._partner_of = holders_of(self._nodes, cluster.zones)
        self.why_not = _summary(self._unusable_caches(inventory))
        """Why the snapshot won't be cached; empty if it will."""
        lacks_partner = len(self._nodes) == 1
        if lacks_partner and not self.why_not:
            self.why_not = f"no other node offers a cache (asked: {', '.join(partner_candidates) or 'none'})"

    @property
    def keeps_saves(self) -> bool:
        """Whether a save of this job could stay in its nodes' caches."""
        return self.inventory.keeping_saves.issuperset(self.job_nodes)

    def _pinned_for_repository(self, inventory: CacheInventory) -> list[PinnedSnapshot]:
        """Return the job's cached snapshots that belong to this take's repository."""
        return [
            pinned
            for pinned in inventory.pinned.values()
            if pinned.pin.repository == repository_name(self._settings)
            or is_same_repository(pinned.pin.small, self._config_and_keys)
        ]

    def _partner_candidates(self) -> list[str]:
        """Return the nodes that could keep a one-node job's second copy, those of other zones first."""
        ring = list(self._cluster.nodes)
        position = ring.index(self._nodes[0])
        following = [*ring[position + 1 :], *ring[:position]]
        zone = self._cluster.zones.get(self._nodes[0])
        elsewhere = [node for node in following if self._cluster.zones.get(node, zone) != zone]
        return list(dict.fromkeys([*elsewhere[:_PARTNERS_ASKED], *following[:_PARTNERS_ASKED]]))

    def _unusable_caches(self, inventory: CacheInventory) -> dict[str, str]:
        """Return the nodes whose caches can't be used, each with a reason that names it."""
        reasons = {}
        for node in self._nodes:
            if node in inventory.limits:
                continue
            if node in inventory.errors:
                reasons[node] = inventory.errors[node].message
            else:
                reasons[node] = f"{node} has no cache (`cache_size`)"
        return reasons

    def replicate(self, pending: Commit, trees: Mapping[str, PagesResult]) -> bool:
        """Copy each object of the snapshot to a second node's cache, and mark the snapshot complete there.
        Call it once all trees are in their own nodes' caches. Return whether that worked on all nodes.

        :param pending: the commit that the take is going to write.
        :param trees: each participant's result.
        """
        by_manifest = {tree["manifest"]: tree for tree in trees.values()}
        results = [by_manifest[tree.digest] for tree in pending.nodes]
        for tree, result in zip(pending.nodes, results, strict=True):
            if "uncached" in result:
                self._failed_caches[tree.node] = f"{tree.node}: {result['uncached']}"
        try:
            self._replicate(pending, [result["share"] for result in results])
            self.why_not = _summary(self._failed_caches)
        except InterruptedBySignalError:
            raise
        except CwError as error:
            self.why_not = " ".join([error.message, *error.evidence])
        if self.why_not and self._pinned_on:
            self.why_not += f" Parts of it are cached on {nodes_text(self._pinned_on)}."
        return not self.why_not

    def pin_for(self, pending: Commit, *, has_commit: bool) -> CachePin:
        """Return a pin of the snapshot that names no shares yet."""
        small = dict(self._config_and_keys)
        if has_commit:
            small[pending.ref.name] = b64encode(encode_commit(pending, self._repository.cipher)).decode()
        repository = repository_name(self._settings) or ""
        return CachePin(self._job, pending.snapshot, repository, objects={}, small=small)

    def _replicate(self, pending: Commit, shares: Sequence[Share]) -> None:
        inventory = CacheInventory(self._cluster, self._nodes, self._job, CALL_TIMEOUT)
        self._failed_caches |= self._unusable_caches(inventory)
        # From here on, each call of `entry` adds the nodes that fail to `self._failed_caches`.
        entry = replace(self.entry_on_nodes, left_out=self._failed_caches)
        self._complete_own_shares(entry, pending, shares, inventory)
        held = self._copy_to_partners(entry, pending, shares, inventory)
        self._pin_shares(entry, pending, self.pin_for(pending, has_commit=True), held)

    def _complete_own_shares(
        self, entry: EntryOnNodes, pending: Commit, shares: Sequence[Share], inventory: CacheInventory
    ) -> None:
        """Have each node fetch what it lacks of its own trees' shares.

        A node's share is incomplete at first if its tree reuses packs that the node has not cached. It looks
        for those on the nodes of the trees with which it shares chunks (`tree.peers`), and on their partners.
        """
        # `tree.peers` names other trees by their `locations`.
        node_of = {tree.locations: tree.node for tree in pending.nodes}
        first_copies: dict[str, list[HeldShare]] = defaultdict(list)
        for tree, share in zip(pending.nodes, shares, strict=True):
            if tree.node not in self._failed_caches:
                group = [tree.node, *(node_of[peer] for peer in tree.peers)]
                sources = dict.fromkeys([*group, *(self._partner_of[node] for node in group)])
                first_copies[tree.node].append(
                    HeldShare(share, [node for node in sources if node in inventory.peers])
                )
        self._fetch_into_caches(entry, first_copies, inventory)

    def _copy_to_partners(
        self, entry: EntryOnNodes, pending: Commit, shares: Sequence[Share], inventory: CacheInventory
    ) -> dict[str, dict[str, Share]]:
        """Make the second copies. Return the shares that each node then holds, by their tree's number."""
        second_copies: dict[str, list[HeldShare]] = defaultdict(list)
        shares_held: dict[str, dict[str, Share]] = {node: {} for node in self._nodes}
        for number, (tree, share) in enumerate(zip(pending.nodes, shares, strict=True)):
            if tree.node not in self._failed_caches:
                partner = self._partner_of[tree.node]
                second_copies[partner].append(HeldShare(share, [tree.node]))
                shares_held[tree.node][str(number)] = share
                shares_held[partner][str(number)] = share
        self._fetch_into_caches(entry, second_copies, inventory)
        return {
            node: node_shares
            for node, node_shares in shares_held.items()
            if node_shares and node not in self._failed_caches
        }

    def _fetch_into_caches(
        self, entry: EntryOnNodes, wanted: Mapping[str, Sequence[HeldShare]], inventory: CacheInventory
    ) -> None:
        empty = CacheLocations(self._job, peers={}, objects={})
        entry.fill({node: empty.with_shares(shares, inventory.peers) for node, shares in wanted.items()})

    def _pin_shares(
        self, entry: EntryOnNodes, pending: Commit, pin: CachePin, held: Mapping[str, dict[str, Share]]
    ) -> None:
        """Have each node pin the shares that it holds. Only a few nodes, the keepers, also get the commit."""
        keepers = commit_keepers(held)
        if self._cluster.zones:  # all keepers may be in one zone, so their partners get the commit too
            keepers += [self._partner_of[node] for node in keepers]
        pins = {}
        for node, shares in held.items():
            small_objects = pin.small if node in keepers else self._config_and_keys
            pins[node] = replace(pin, small=small_objects, shares=shares, trees=len(pending.nodes))
        entry.pin(pins, pending)
        self._pinned_on = [node for node in held if node not in self._failed_caches]

    def drop_older(self, *, only_durable: bool = False) -> None:
        """Remove the job's older snapshots from the caches, once this one is recoverable or the job has
        ended. A save stays until it is uploaded, or a newer snapshot is durable.

        :param only_durable: also keep those that the repository lacks. This one has no second copy.
        """
        kept = {
            pinned.entry
            for pinned in self._older
            if AWAITS_UPLOAD in pinned.flags or (only_durable and DURABLE not in pinned.flags)
        }
        removed = [entry for entry in self._older_entries if entry not in kept]
        self._update_entries({node: {"remove": removed} for node in self._nodes_with_cache})

    def drop_own(self, nodes: Sequence[str]) -> None:
        """Remove this take's entry from these nodes' caches."""
        self._update_entries({node: {"remove": [self.entry]} for node in nodes})

    def committed(self) -> None:
        """Tell the nodes' caches that the new snapshot is durable. Unless it is cached on all nodes, the
        job's older cached snapshots stay until their room is needed.
        """
        uncached: CacheChanges = {"remove": [self.entry], "superseded": self._older_entries}
        cached: CacheChanges = {"durable": [self.entry], "superseded": self._older_entries}
        self._update_entries(
            dict.fromkeys(self._nodes_with_cache, uncached) | dict.fromkeys(self._pinned_on, cached)
        )

    def _update_entries(self, changes: Mapping[str, CacheChanges]) -> None:
        questions: dict[str, CacheSettle] = {
            node: {"step": "settle", "job": self._job, **change} for node, change in changes.items()
        }
        ask_caches(self._cluster, questions, SHORT_TIMEOUT)


def _summary(reasons: Mapping[str, str]) -> str:
    """Return the reasons of the first few nodes, and the names of the others."""
    shown = list(reasons.values())[:_REASONS_SHOWN]
    others = list(reasons)[_REASONS_SHOWN:]
    return "; ".join([*shown, f"nor is it cached on {nodes_text(others)}."] if others else shown)
