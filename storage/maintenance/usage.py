"""Scanning snapshots, one tree at a time, for the stored chunks that they need.

Prunes, verifications and statistics all use `scan_usage`. Checkpoints and versions of weights count as
snapshots. Successive versions of weights name the same manifests; these are read once, after all commits.

A tree's chunks are looked for in its own locations, then in those of its group, and last in the index
(`needed_copies.py`). Memory is that of one group's locations, or of `SEARCH_CHUNKS` chunks, whatever the size
of the repository.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TypeVar

import numpy as np

from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.pack_catalog import OnDamage
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError, SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.maintenance.index_pass import detached
from cw_snapshot.storage.maintenance.needed_copies import (
    IndexSearch,
    LocationsSearch,
    PackHealth,
    PackUse,
    StoredPacks,
    TreeUsage,
    WaitingTree,
)
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.reader import load_manifest

__all__ = ["PackHealth", "StoredPacks", "TreeUsage", "scan_usage"]

SEARCH_CHUNKS = 8_000_000
"""How many chunks the trees that wait for a search of the index objects may have together. More need fewer
passes, and about 250 bytes each.
"""
_SMALL_GROUP = 1 << 20
"""The size in bytes of a group's manifests up to which it is read in parallel with other groups."""
_COMMITS_OF_THREAD = 8
_T = TypeVar("_T")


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

    def run(tasks: Sequence[_T], work: Callable[[_T], None]) -> None:
        run_workers(PipelineMonitor(), tasks, lambda: work, name="cw-survey", threads=threads)

    # The groups of one snapshot are scanned in parallel too. So a few commits are read first.
    at_once = _COMMITS_OF_THREAD * threads
    for first in range(0, len(refs), at_once):
        groups: list[list[_Tree]] = []
        run(refs[first : first + at_once], partial(scan.add_groups, groups))
        run(groups, scan.scan_group)
    run(scan.shared_groups(), scan.scan_group)
    scan.search_index()
    return scan.deleted


_Tree = tuple[Commit, NodeManifest, Sequence[SnapshotRef]]
"""A tree that is yet to be read: see `TreeUsage`'s `commit`, `node` and `sharers`."""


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
        self._waiting: list[WaitingTree] = []
        self._waiting_chunks = 0
        self.deleted: set[SnapshotRef] = set()
        self._shared: dict[ManifestRef, tuple[Commit, NodeManifest, list[SnapshotRef]]] = {}
        """For each tree of weights: the first commit that named it, its entry there, and the later ones."""

    def add_groups(self, groups: list[list[_Tree]], ref: SnapshotRef) -> None:
        """Add a snapshot's trees to `groups`. Trees of weights are only put aside, for `shared_groups`."""
        try:
            commit = self._repository.read_commit(ref)
        except SnapshotNotFoundError:
            self.deleted.add(ref)
            return
        except IntegrityError as error:
            self._report(ref, error)
            return
        if kind_of(commit) is not EntryKind.WEIGHTS:
            groups.extend(_in_groups((commit, node, ()) for node in commit.nodes))
            return
        with self._lock:
            for manifest, node in {node.ref: node for node in commit.nodes}.items():
                if manifest in self._shared:
                    _, _, sharers = self._shared[manifest]
                    sharers.append(ref)
                else:
                    self._shared[manifest] = commit, node, []

    def shared_groups(self) -> list[list[_Tree]]:
        """Return the trees of weights that `add_groups` has put aside, each once."""
        return _in_groups(self._shared.values())

    def scan_group(self, trees: Sequence[_Tree]) -> None:
        """Scan trees that share their locations. To bound memory, large groups go one at a time."""
        is_large = sum(node.size for _, node, _ in trees) > _SMALL_GROUP
        with self._large_group_lock if is_large else nullcontext():
            locations_cache: dict[str, LocationsSearch] = {}
            for commit, node, sharers in trees:
                self._scan_tree(TreeUsage(commit, node, sharers=sharers), locations_cache)

    def _scan_tree(self, tree: TreeUsage, locations_cache: dict[str, LocationsSearch]) -> None:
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
                    locations_cache[digest] = LocationsSearch(digest, self._live_packs(digest))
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
                self.search_index()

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

    def search_index(self) -> None:
        """Search the index objects for what the waiting trees lack, and report these trees."""
        waiting = self._waiting
        self._waiting = []
        self._waiting_chunks = 0
        if not waiting:
            return
        search = IndexSearch(self._packs, waiting, self._on_damage)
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
