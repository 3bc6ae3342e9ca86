"""Finding, one tree at a time, the stored chunks that snapshots need.

Prunes, verifications and statistics all use `scan_usage`. It takes any *entries* of the repository:
snapshots, checkpoints, and versions of weights.

A chunk may be in several packs. A tree needs the copy that its restore reads, which is found in two stages:

1. `_Locations` searches the tree's *locations*, the stored list of the packs that it stored or reused. Then
   it searches those of the tree's *group*, the trees that stored chunks for each other in the take. Only
   *live* packs count here: those that exist and are not marked for deletion.
2. A tree that still lacks chunks waits. `_IndexSearch` serves many waiting trees in one pass over the index
   objects, which list all packs. It prefers a live pack to a marked one, and that to a lost one.

Memory is that of one group's locations, or of `SEARCH_CHUNKS` chunks, whatever the size of the repository.

Successive versions of weights name the same manifests. Such a tree is read once, after all commits.

A large repository is pruned through views that each show one folder of packs (`Repository.in_folders`). In
such a view, a tree needs a copy of each of its chunks that the folder has, whatever other folders have. So no
folder's prune relies on what another folder keeps.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.locations import object_sizes, read_locations
from cw_snapshot.storage.catalog.pack_catalog import OnDamage
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    ChunkMissingError,
    IntegrityError,
    ObjectMissingError,
    ObjectUnreadableError,
    SnapshotNotFoundError,
)
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import Manifest, ManifestRef
from cw_snapshot.storage.format.packs import ENTRY
from cw_snapshot.storage.maintenance.index_pass import IndexPass, detached
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.reader import load_manifest

SEARCH_CHUNKS = 8_000_000
"""How many chunks the trees that wait for a search of the index objects may have together. More need fewer
passes, and about 250 bytes each.
"""
_SMALL_GROUP = 1 << 20
"""The size in bytes of a group's manifests up to which it is read in parallel with other groups."""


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


def scan_usage(
    refs: Sequence[SnapshotRef],
    packs: StoredPacks,
    on_tree: Callable[[SnapshotRef, TreeUsage | IntegrityError], object],
    *,
    threads: int,
    on_damage: OnDamage = lambda _: None,
) -> set[SnapshotRef]:
    """Call `on_tree` for every tree of these snapshots, in any order, or with the error of a commit that
    can't be read. The calls do not overlap. A tree that several entries share comes once, with one of them;
    it names all in `TreeUsage.entries`.

    Of a snapshot that is deleted meanwhile, trees may be left out, and no problem is reported. Returns those
    snapshots.

    :param on_damage: called with the errors of locations and index objects, which harm no snapshot.
    """
    scan = _Scan(packs, on_tree, on_damage)
    run_workers(PipelineMonitor(), refs, lambda: scan.snapshot, name="cw-survey", threads=threads)
    run_workers(
        PipelineMonitor(), scan.shared_groups(), lambda: scan.group, name="cw-survey", threads=threads
    )
    scan.search()
    return scan.deleted


_Tree = tuple[Commit, NodeManifest, Sequence[SnapshotRef]]
"""A tree that is yet to be read: see `TreeUsage`'s `commit`, `node` and `sharers`."""
_Waiting = tuple[TreeUsage, Manifest, NDArray[np.int64]]
"""A tree, its manifest, and the positions in it of the chunks that are not found yet."""


class _Scan:
    """The state of one `scan_usage`, which its threads share."""

    def __init__(
        self,
        packs: StoredPacks,
        on_tree: Callable[[SnapshotRef, TreeUsage | IntegrityError], object],
        on_damage: OnDamage,
    ) -> None:
        self._packs = packs
        self._repository = packs.repository
        self._on_tree = on_tree
        self._on_damage = on_damage
        self._lock = threading.RLock()
        self._large_group_lock = threading.Lock()
        self._waiting: list[_Waiting] = []
        self._waiting_chunks = 0
        self.deleted: set[SnapshotRef] = set()
        self._shared: dict[ManifestRef, tuple[Commit, NodeManifest, list[SnapshotRef]]] = {}
        """For each tree of weights: the first commit that named it, its entry there, and the later ones."""

    def snapshot(self, ref: SnapshotRef) -> None:
        """Scan the trees of one snapshot. Trees of weights are only put aside, for `shared_groups`."""
        try:
            commit = self._repository.read_commit(ref)
        except SnapshotNotFoundError:
            self.deleted.add(ref)
            return
        except IntegrityError as error:
            self._report(ref, error)
            return
        if kind_of(commit) is not EntryKind.WEIGHTS:
            for group in _in_groups((commit, node, ()) for node in commit.nodes):
                self.group(group)
            return
        with self._lock:
            for manifest, node in {node.ref: node for node in commit.nodes}.items():
                if manifest in self._shared:
                    _, _, sharers = self._shared[manifest]
                    sharers.append(ref)
                else:
                    self._shared[manifest] = commit, node, []

    def shared_groups(self) -> list[list[_Tree]]:
        """Return the trees of weights that `snapshot` has put aside, each once."""
        return _in_groups(self._shared.values())

    def group(self, trees: Sequence[_Tree]) -> None:
        """Scan trees that share their locations. To bound memory, large groups go one at a time."""
        is_large = sum(node.size for _, node, _ in trees) > _SMALL_GROUP
        with self._large_group_lock if is_large else nullcontext():
            locations_cache: dict[str, _Locations] = {}
            for commit, node, sharers in trees:
                self._scan_tree(TreeUsage(commit, node, sharers=sharers), locations_cache)

    def _scan_tree(self, tree: TreeUsage, locations_cache: dict[str, _Locations]) -> None:
        """Find a tree's chunks in locations. Report the tree, or queue it for a search of the index."""
        try:
            manifest = load_manifest(self._repository, tree.node.ref)
        except IntegrityError as error:
            tree.problems.append(error)
            self._report(tree.commit.ref, tree)
            return
        tree.manifest = manifest

        missing = np.arange(len(manifest.chunks))
        for digest in dict.fromkeys((tree.locations, *tree.node.peers)):
            if digest is not None and len(missing):
                if digest not in locations_cache:
                    locations_cache[digest] = _Locations(digest, self._live_packs(digest))
                missing = locations_cache[digest].find(manifest, missing, tree.uses)
        if not len(missing):
            self._report(tree.commit.ref, tree)
            return

        with self._lock:
            # Copy the packs' lists of chunks, so that a waiting tree does not keep whole locations in memory.
            tree.uses = [
                PackUse(detached(use.pack), use.entries, use.numbers, use.locations) for use in tree.uses
            ]
            self._waiting.append((tree, manifest, missing))
            self._waiting_chunks += len(manifest.chunks)
            if self._waiting_chunks >= SEARCH_CHUNKS:
                self.search()

    def _live_packs(self, locations: str) -> list[IndexedPack]:
        try:
            packs = read_locations(self._repository, locations)
        except ObjectMissingError:  # a prune deletes those of a take that is slow to commit
            return []
        except IntegrityError as error:
            self._on_damage(error)
            return []
        packs = [pack for pack in packs if self._repository.lists_pack(pack.digest)]
        health = self._packs.health(packs)
        return [pack for pack, state in zip(packs, health, strict=True) if state is PackHealth.LIVE]

    def search(self) -> None:
        """Search the index objects for what the waiting trees lack, and report these trees."""
        waiting = self._waiting
        self._waiting = []
        self._waiting_chunks = 0
        if not waiting:
            return
        search = _IndexSearch(self._packs, waiting, self._on_damage)
        for tree, manifest, missing in waiting:
            search.complete(tree, manifest, missing)
            self._report(tree.commit.ref, tree)
            tree.uses = []  # frees memory, since `waiting` still refers to the tree

    def _report(self, ref: SnapshotRef, outcome: TreeUsage | IntegrityError) -> None:
        is_damaged = isinstance(outcome, IntegrityError) or outcome.problems
        needing_refs = [ref] if isinstance(outcome, IntegrityError) else outcome.entries
        # Missing data is no damage if all entries that needed it have been deleted meanwhile.
        if is_damaged and all(self._repository.backend.head(entry.name) is None for entry in needing_refs):
            self.deleted.update(needing_refs)
            return
        with self._lock:
            self._on_tree(ref, outcome)


def _in_groups(trees: Iterable[_Tree]) -> list[list[_Tree]]:
    """Put together the trees that store chunks for each other, and so need the same locations."""
    groups: dict[object, list[_Tree]] = {}
    for number, tree in enumerate(trees):
        _, node, _ = tree
        groups.setdefault(node.peers or number, []).append(tree)  # a tree without peers is its own group
    return list(groups.values())


class _Locations:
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


class _IndexSearch:
    """The most reliable copy of each chunk that some trees lack, from one pass over the index objects."""

    def __init__(self, packs: StoredPacks, waiting: Sequence[_Waiting], on_damage: OnDamage) -> None:
        self._stored_packs = packs
        missing_entries = np.zeros(sum(len(missing) for _, _, missing in waiting), ENTRY)
        missing_entries["id"] = np.concatenate([manifest.chunks[missing] for _, manifest, missing in waiting])
        # An index of one made-up pack, which only serves to give each wanted id a row.
        self._wanted = ChunkIndex([IndexedPack(digest="", size=0, entries=missing_entries, salt=b"")])
        del missing_entries
        self._holders: list[tuple[IndexedPack, PackHealth]] = []
        """The packs in which wanted chunks were found."""
        # For each row of `_wanted`, these arrays describe the best copy so far: its pack as a position in
        # `_holders`, its position in that pack, and the pack's health. Until a copy is found, the holder is
        # -1, and the health is worse than any real one.
        self._holder_of_row = np.full(len(self._wanted), -1, np.int32)
        self._position_of_row = np.zeros(len(self._wanted), np.int32)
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
                self._position_of_row[rows[better]] = better - begins[number]
                self._health_of_row[rows[better]] = health
                self._holders.append((detached(packs[number]), health))

    def complete(self, tree: TreeUsage, manifest: Manifest, missing: NDArray[np.int64]) -> None:
        """Add the chunks at these positions of its manifest to a tree's uses, or to its problems."""
        rows = self._wanted.find(manifest.chunks[missing])
        # True if we see only some folders, and they are not exactly those that the tree relies on.
        may_be_elsewhere = self._stored_packs.repository.folders not in (None, tree.node.folders)
        for holder, positions in _by_value(self._holder_of_row[rows]):
            if not self._exists(holder):
                # Another folder may have the chunks. But only a search without errors shows that this folder
                # has no copy to keep.
                if may_be_elsewhere:
                    tree.problems += self._index_errors
                    continue
                # The chunks may be listed in an index object whose read has failed.
                failed_reads = [
                    error for error in self._index_errors if isinstance(error, ObjectUnreadableError)
                ]
                if failed_reads:
                    tree.problems += failed_reads
                    continue
            is_in_no_pack = holder < 0
            if is_in_no_pack:
                if self._has_seen_all_packs is None:
                    self._has_seen_all_packs = not self._pass.unseen()
                name = layout.manifest_name(tree.node.digest)
                first = id_hex(manifest.chunks[missing[positions[0]]])
                tree.problems.append(
                    ChunkMissingError(
                        name=name, count=len(positions), chunk=first, nowhere=self._has_seen_all_packs
                    )
                )
                continue
            pack, health = self._holders[holder]
            entries = self._position_of_row[rows[positions]].astype(np.int64)
            tree.uses.append(PackUse(pack, entries, numbers=missing[positions], locations=None))
            if health is PackHealth.LOST:
                tree.problems.append(self._stored_packs.repository.lost_pack_error(pack.digest, pack.size))

    def _exists(self, holder: int) -> bool:
        """Return whether the store has the pack at this position of `_holders`; -1 stands for no pack."""
        if holder < 0:
            return False
        _, health = self._holders[holder]
        return health is not PackHealth.LOST


def _by_value(values: NDArray[np.integer]) -> Iterator[tuple[int, NDArray[np.int64]]]:
    """Yield each distinct value, with the ascending positions at which it occurs."""
    if len(values):
        order = np.argsort(values, kind="stable")
        boundaries = np.flatnonzero(np.diff(values[order])) + 1
        for positions in np.split(order, boundaries):
            yield int(values[positions[0]]), positions
