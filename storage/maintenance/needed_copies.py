"""Finding the copy of each chunk that a tree needs, which is the copy that its restore reads.

1. `LocationsSearch` searches a stored list of the packs that one tree stored or reused. Only *live* packs
   count there: those that exist and are not marked for deletion.
2. A tree that still lacks chunks waits. `IndexSearch` serves many waiting trees in one pass over the index
   objects, which list all packs. It prefers a live pack to a marked one, and that to a lost one.

A large repository is pruned through views that each show one folder of packs (`Repository.in_folders`). In
such a view, a tree needs a copy of each of its chunks that the folder has, whatever other folders have. So no
folder's prune relies on what another folder keeps.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.locations import object_sizes
from cw_snapshot.storage.catalog.pack_catalog import OnDamage
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkMissingError, IntegrityError, ObjectUnreadableError
from cw_snapshot.storage.format.chunk_ids import Ids, id_hex
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import Manifest
from cw_snapshot.storage.format.packs import ENTRY
from cw_snapshot.storage.maintenance.index_pass import IndexPass, detached

_NO_PACK = -1


class PackHealth(IntEnum):
    """How far a snapshot can rely on a pack; the best is the lowest."""

    LIVE = 0
    MARKED = 1
    LOST = 2
    """Missing, or of the wrong size."""


@dataclass(frozen=True)
class StoredPacks:
    """Tells which packs exist, and which are marked for deletion."""

    repository: Repository
    marked: Collection[str]
    sizes: Mapping[str, int] | None = None
    """The size of each pack, listed after the snapshots were. If None, the store is asked for each pack."""

    def health(self, packs: Sequence[IndexedPack]) -> list[PackHealth]:
        if self.sizes is None:
            sizes = object_sizes(self.repository.backend, [layout.pack_name(pack.digest) for pack in packs])
        else:
            sizes = [self.sizes.get(pack.digest) for pack in packs]
        return [self._health_of(pack, size) for pack, size in zip(packs, sizes, strict=True)]

    def _health_of(self, pack: IndexedPack, actual_size: int | None) -> PackHealth:
        if actual_size != pack.size:
            return PackHealth.LOST
        return PackHealth.MARKED if pack.digest in self.marked else PackHealth.LIVE


@dataclass(frozen=True, slots=True)
class PackUse:
    """The chunks that a tree needs from one pack."""

    pack: IndexedPack
    entries: NDArray[np.int64]
    """The chunks' positions in the pack."""
    numbers: NDArray[np.int64]
    """Their positions in the manifest."""
    locations: str | None
    """The digest of the locations that name the pack; None if it was found in the index."""


@dataclass
class TreeUsage:
    """What one tree of a snapshot needs."""

    commit: Commit
    node: NodeManifest
    manifest: Manifest | None = None
    """None if it can't be read."""
    uses: list[PackUse] = field(default_factory=list)
    problems: list[IntegrityError] = field(default_factory=list)
    """The errors of a manifest, chunks or packs that are damaged or missing."""
    sharers: Sequence[SnapshotRef] = ()
    """The other scanned entries that name this tree. Only versions of weights share trees."""

    @property
    def entries(self) -> list[SnapshotRef]:
        """All scanned entries that need this tree."""
        return [self.commit.ref, *self.sharers]

    @property
    def locations(self) -> str | None:
        """The digest of the tree's own locations. Older releases omit it in the commit."""
        return self.manifest.locations if self.manifest else self.node.locations


WaitingTree = tuple[TreeUsage, Manifest, NDArray[np.int64]]
"""A tree, its manifest, and the positions in it of the chunks that are not found yet."""


class LocationsSearch:
    """The live packs of one tree's locations, searchable by chunk id."""

    def __init__(self, digest: str, packs: Sequence[IndexedPack]) -> None:
        self._digest = digest
        self._packs = packs
        self._index = ChunkIndex(packs)

    def find(self, manifest: Manifest, numbers: NDArray[np.int64], uses: list[PackUse]) -> NDArray[np.int64]:
        """Add to `uses` where the chunks at these positions of a manifest are, and return the positions of
        those that are not here.
        """
        rows = self._index.find(manifest.chunks[numbers])
        present_numbers = numbers[rows >= 0]
        places = self._index.locations(rows[rows >= 0])
        for number, positions in _by_value(places.pack):
            pack = self._packs[number]
            entries = np.searchsorted(pack.entries["offset"], places.offset[positions])
            uses.append(PackUse(pack, entries, present_numbers[positions], self._digest))
        missing: NDArray[np.int64] = numbers[rows < 0]
        return missing


class IndexSearch:
    """The most reliable copy of each chunk that some trees lack, from one pass over the index objects."""

    def __init__(self, packs: StoredPacks, waiting: Sequence[WaitingTree], on_damage: OnDamage) -> None:
        self._stored_packs = packs
        self._wanted = _index_of_missing(waiting)
        self._holders: list[tuple[IndexedPack, PackHealth]] = []
        """The packs in which wanted chunks were found."""
        # For each row of `_wanted`, these arrays describe the best copy so far: its pack as a position in
        # `_holders`, its position in that pack, and the pack's health. Until a copy is found, the holder is
        # `_NO_PACK`, and the health is worse than any real one.
        self._holder_of_row = np.full(len(self._wanted), _NO_PACK, np.int32)
        self._entry_of_row = np.zeros(len(self._wanted), np.int32)
        self._health_of_row = np.full(len(self._wanted), len(PackHealth), np.uint8)
        self._has_seen_all_packs: bool | None = None
        """Whether the pass has seen every pack, so that a chunk that it did not find does not exist. None
        until a chunk is missing.
        """
        self._index_errors: list[IntegrityError] = []
        self._pass = IndexPass(packs.repository, self._index_errors.append)
        for batch in self._pass:
            if batch:
                self._note_better_copies(batch)
        for error in self._index_errors:
            on_damage(error)

    def _note_better_copies(self, packs: Sequence[IndexedPack]) -> None:
        """Note the copies in these packs that are more reliable than the best ones so far."""
        # The entries of all packs are looked up as one array. Candidates are the positions in that array of
        # wanted chunks that have no live copy yet.
        rows = self._wanted.find(np.concatenate([pack.entries["id"] for pack in packs]))
        candidates = np.flatnonzero((rows >= 0) & (self._health_of_row[rows] > PackHealth.LIVE))
        begins = np.cumsum([0, *(len(pack.entries) for pack in packs)])
        pack_numbers = np.searchsorted(begins, candidates, "right") - 1
        hits = list(_by_value(pack_numbers))
        healths = self._stored_packs.health([packs[number] for number, _ in hits])

        for (number, positions), health in zip(hits, healths, strict=True):
            in_pack = candidates[positions]
            better = in_pack[self._health_of_row[rows[in_pack]] > health]
            if len(better):
                self._holder_of_row[rows[better]] = len(self._holders)
                self._entry_of_row[rows[better]] = better - begins[number]
                self._health_of_row[rows[better]] = health
                self._holders.append((detached(packs[number]), health))

    def complete(self, tree: TreeUsage, manifest: Manifest, missing: NDArray[np.int64]) -> None:
        """Add the chunks at these positions of its manifest to a tree's uses, or to its problems."""
        rows = self._wanted.find(manifest.chunks[missing])
        # In a view of other folders than the tree's, a chunk that is not found may be outside the view.
        may_be_elsewhere = self._stored_packs.repository.folders not in (None, tree.node.folders)
        failed_reads = [error for error in self._index_errors if isinstance(error, ObjectUnreadableError)]
        for holder, positions in _by_value(self._holder_of_row[rows]):
            has_no_copy = holder == _NO_PACK or self._holders[holder][1] is PackHealth.LOST
            if has_no_copy and may_be_elsewhere:
                # That is no problem, unless an index error may have hidden a copy that must be kept.
                tree.problems += self._index_errors
            elif has_no_copy and failed_reads:
                # The chunks may be listed in an index object whose read has failed.
                tree.problems += failed_reads
            elif holder == _NO_PACK:
                tree.problems.append(self._missing_error(tree, manifest.chunks[missing[positions]]))
            else:
                pack, health = self._holders[holder]
                entries = self._entry_of_row[rows[positions]].astype(np.int64)
                tree.uses.append(PackUse(pack, entries, numbers=missing[positions], locations=None))
                if health is PackHealth.LOST:
                    tree.problems.append(
                        self._stored_packs.repository.lost_pack_error(pack.digest, pack.size)
                    )

    def _missing_error(self, tree: TreeUsage, ids: Ids) -> ChunkMissingError:
        if self._has_seen_all_packs is None:
            self._has_seen_all_packs = not self._pass.unseen()
        name = layout.manifest_name(tree.node.digest)
        return ChunkMissingError(
            name=name, count=len(ids), chunk=id_hex(ids[0]), nowhere=self._has_seen_all_packs
        )


def _index_of_missing(waiting: Sequence[WaitingTree]) -> ChunkIndex:
    """Give each chunk id that the trees lack a row, by indexing one made-up pack with all these ids."""
    entries = np.zeros(sum(len(missing) for _, _, missing in waiting), ENTRY)
    entries["id"] = np.concatenate([manifest.chunks[missing] for _, manifest, missing in waiting])
    return ChunkIndex([IndexedPack(digest="", size=0, entries=entries, salt=b"")])


def _by_value(values: NDArray[np.integer]) -> Iterator[tuple[int, NDArray[np.int64]]]:
    """Yield each distinct value, with the ascending positions at which it occurs."""
    if len(values):
        order = np.argsort(values, kind="stable")
        boundaries = np.flatnonzero(np.diff(values[order])) + 1
        for positions in np.split(order, boundaries):
            yield int(values[positions[0]]), positions
