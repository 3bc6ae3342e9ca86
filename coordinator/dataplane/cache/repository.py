"""The repository that a recovery restores from: it can also tell each node which caches hold its tree.

A pin file describes a snapshot in a node's cache (see `pins.py`). In the present format it names *shares*,
each of which is one tree's part of the snapshot. In the older format it names all objects of the snapshot.

`CacheLocations` say which nodes cache which objects. They are `whole` if they cover all that a restore needs.
Otherwise the node also searches the chunk index in the store, the repository's own directory or bucket.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare, names_for_restore
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.manifest import ManifestRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend


class CachedRepository(Repository):
    """A repository that also knows which nodes cache each snapshot.

    :param whole: by snapshot id, the locations of each snapshot that can be restored without the store's
        index. They cover the repository's config, and the objects that the snapshot's pin file names.
    :param others: the locations for all other snapshots: the objects that any pin file names.
    :param shares: the shares (see `shares.py`) of all cached snapshots.
    """

    def __init__(
        self,
        backend: NearestFirstBackend,
        opened: Repository,
        whole: Mapping[str, CacheLocations],
        others: CacheLocations,
        shares: Iterable[HeldShare],
    ) -> None:
        super().__init__(backend, opened.config, opened.opened_by)
        self._whole = dict(whole)
        self._others = others
        self._peers = backend.where.peers
        self._shares = {name: share for share in shares for name in share.objects}
        """Each share, under the name of each of its objects."""

    def cache_locations(self, snapshot: str, tree: ManifestRef) -> CacheLocations:
        """Return where the node that restores one tree finds its objects."""
        locations = self._whole.get(snapshot, self._others)
        if locations.whole and locations.objects:  # a pin of the older format names all objects itself
            return locations
        shares = [self._shares.get(name) for name in names_for_restore(tree)]
        is_whole = locations.whole and all(share and share.complete for share in shares)
        return replace(locations, whole=is_whole).with_shares(filter(None, shares), self._peers)

    def is_cached(self, snapshot: str) -> bool:
        """Return whether a snapshot is restored by what the caches know, without the store's index."""
        return snapshot in self._whole

    def is_partly_cached(self, commit: Commit) -> bool:
        """Return whether the caches have the share of at least one tree."""
        return any(layout.manifest_name(tree.digest) in self._shares for tree in commit.nodes)

    def use_store_index(self, snapshot: str) -> bool:
        """From now on, let the nodes search the store's chunk index for a durable snapshot's chunks. Return
        False if that was so already.

        What the caches know is never updated, and may name packs that a prune has replaced.
        """
        return self._whole.pop(snapshot, None) is not None
