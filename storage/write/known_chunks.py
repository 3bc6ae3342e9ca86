"""Deduplication against a tree's earlier takes, on its own node and without the repository's index.

Before the pause, a take collects the packs that it may reuse, from two sources:

- The same tree in the job's previous snapshot. Its *locations*, a stored list, name its packs
  (`catalog/locations.py`).
- *Hints*: lists of packs that each take leaves as it goes, even if it never commits (`index_writer.py`). We
  read the hints of the tree's whole *group*, the trees that store chunks for each other.

So a take does not find the chunks of other jobs, or of the job's older snapshots.

If a pack is missing, truncated or marked for deletion, its chunks are stored again, which also repairs older
snapshots. The index is searched for other copies only if that is faster than storing them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
from blake3 import blake3

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import ChunkSearch, existing_packs
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError
from cw_snapshot.storage.format.chunk_ids import Ids, ids_from_list
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import ZERO, Manifest, ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker, Claim
from cw_snapshot.storage.read.reader import load_manifest
from cw_snapshot.storage.write.batches import StoredStream

_STORED_PER_INDEX_BYTE = 16
"""How many bytes of pages are stored in the time in which one byte of index objects is searched. A take
searches the index for chunks that have moved only if that is faster than to store them again.
"""
_SMALL_INDEX = 1 << 20
"""The size in bytes of all index objects up to which a search is always worth it."""
_USUAL_GROUP_SIZE = 8
_FOLDER_PRIME = 257


@dataclass(frozen=True)
class TreeHistory:
    """Says where a take finds what earlier takes of its tree have stored."""

    job: str
    tree: int = 0
    previous: ManifestRef | None = None
    """The tree in the job's previous snapshot, if there is one."""
    group: Sequence[int] = ()
    """The numbers of the trees that store chunks for each other in this take."""
    group_number: int | None = None
    """The group's place among the take's groups, if the coordinator has told it."""

    @property
    def folder(self) -> str:
        """The folder for the tree's new packs in a large repository, which is pruned folder by folder. The
        trees of a group have the same folder, because they rely on each other's packs. Different jobs and
        groups are spread over all 256 folders.
        """
        if self.group_number is None:
            first_tree = min(self.group, default=self.tree)
        else:
            # A group's trees need not be consecutive, and then the groups' real first trees would crowd into
            # few folders. So count as if each group had eight consecutive trees.
            first_tree = _USUAL_GROUP_SIZE * self.group_number
        job_offset = blake3(self.job.encode()).digest()[0]
        # Multiples of eight would reach only 32 of the 256 folders. Taken modulo a prime, they reach all.
        number = job_offset + first_tree % _FOLDER_PRIME
        return layout.FOLDERS[number % len(layout.FOLDERS)]


def previous_commit(repository: Repository, job: str, preferred: str = "") -> Commit | None:
    """Return the snapshot against which the job's next take deduplicates, or None if there is none or it
    can't be read. That is the one with the id `preferred` if it exists, and otherwise the one with the latest
    id: to know the true order, all the job's commits would have to be read.
    """
    refs = repository.list_snapshots(job)
    if not refs:
        return None
    chosen = next((ref for ref in refs if ref.snapshot == preferred), refs[-1])
    try:
        return repository.read_commit(chosen)
    except (IntegrityError, SnapshotNotFoundError):
        return None


def tree_of(commit: Commit | None, tree: int) -> ManifestRef | None:
    """Return the tree with this number in a snapshot, or None if there is no such tree."""
    return commit.nodes[tree].ref if commit is not None and tree < len(commit.nodes) else None


class KnownChunks:
    """A `ChunkBroker` that answers `Claim.KNOWN` for the chunks of a tree's previous snapshot, and of its
    group's takes that did not commit. It passes the other claims on to `others`.

    It relies only on packs that exist when it is created, and that no prune has marked for deletion or
    *retired* (declared too sparsely needed for reuse). A `TreeWriter` with this broker lists the packs that
    it reused in the tree's locations, and leaves hints for the next take.

    :raises StoreError: the store can't be read. Damaged objects only make the take store more.
    """

    def __init__(self, repository: Repository, history: TreeHistory, others: ChunkBroker) -> None:
        self._repository = repository
        self._others = others
        self.folder = history.folder
        self.hints_prefix = layout.hints_prefix(history.job, history.tree)
        self.old_hints: list[str] = []
        """The names of the hints that earlier takes of this tree left."""
        self.previous: Manifest | None = None
        """The tree's manifest in the previous snapshot, if it could be read."""
        self._index = ChunkIndex(self._reusable_packs(history))

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        unknown = np.flatnonzero(self._index.find(ids_from_list(ids)) < 0).tolist()
        if len(unknown) == len(ids):
            return self._others.claim(ids)
        answers = [Claim.KNOWN] * len(ids)
        if unknown:
            other_answers = self._others.claim([ids[position] for position in unknown])
            for position, answer in zip(unknown, other_answers, strict=True):
                answers[position] = answer
        return answers

    def previous_stream(self, name: str) -> StoredStream | None:
        """Return the previous snapshot's stream of this name, if all its chunks can be reused."""
        if self.previous is None or name not in self.previous.streams:
            return None
        stream = self.previous.streams[name]
        numbers = stream.extents["chunk"]
        ids = self.previous.chunks[numbers[numbers != ZERO]]
        if not self._index.contains(ids).all():
            return None
        return StoredStream(name, stream.size, stream.extents, ids)

    def packs_with(self, chunks: Ids) -> list[IndexedPack]:
        """Return the packs on which a tree with these chunks relies."""
        rows = self._index.find(chunks)
        pack_numbers = np.unique(self._index.locations(rows[rows >= 0]).pack)
        return self._index.indexed_packs(pack_numbers.tolist())

    def _reusable_packs(self, history: TreeHistory) -> list[IndexedPack]:
        # Read the marks for deletion before checking that packs exist. A prune deletes a pack before its
        # mark, so we either see the mark or find the pack gone.
        repository = self._repository
        previous = history.previous
        marked = trash.MarkedPacks(repository.backend, repository.cipher)
        hints = self._list_hints(history)
        packs: dict[str, IndexedPack] = {}
        if previous is not None:
            with suppress(IntegrityError):
                packs = self._packs_of(previous, marked)
                # A finished take's hint is a copy of its locations. Those of the previous snapshot add
                # nothing.
                committed = {previous.locations, *previous.peers}
                hints = [name for name in hints if layout.digest_of(name) not in committed]

        hinted: dict[str, IndexedPack] = {}
        for name in hints:
            with suppress(IntegrityError):
                hinted.update((pack.digest, pack) for pack in repository.read_pack_list(name))
        only_hinted = [
            pack for digest, pack in hinted.items() if digest not in packs and digest not in marked
        ]
        candidates = [*packs.values(), *existing_packs(repository.backend, only_hinted)]
        return [
            pack for pack in candidates if self._is_in_own_folder(pack) and not marked.is_retired(pack.digest)
        ]

    def _is_in_own_folder(self, pack: IndexedPack) -> bool:
        """Return whether a pack is in the tree's present folder, or the repository is not large.

        Chunks in a former folder are stored again, once. Otherwise each prune of that folder would have to
        read this tree.
        """
        return not self._repository.config.large or layout.folder_of_pack(pack.digest) == self.folder

    def _list_hints(self, history: TreeHistory) -> list[str]:
        """Return the names of the whole group's hints, and note this tree's own in `old_hints`."""
        names: list[str] = []
        for tree in {history.tree, *history.group}:
            prefix = layout.hints_prefix(history.job, tree)
            names += [hint.name for hint in self._repository.backend.list(prefix)]
        self.old_hints = [name for name in names if name.startswith(self.hints_prefix)]
        return names

    def _packs_of(self, previous: ManifestRef, marked: trash.MarkedPacks) -> dict[str, IndexedPack]:
        """Return by digest the existing, unmarked packs with chunks of the previous snapshot's tree."""
        manifest = load_manifest(self._repository, previous)
        self.previous = manifest
        search = ChunkSearch(self._repository, manifest, marked)
        search.in_locations(previous)
        if len(search.missing):
            missing_bytes = len(search.missing) * self._repository.config.chunker.average
            if _index_is_within(
                search.repository, max(_SMALL_INDEX, missing_bytes // _STORED_PER_INDEX_BYTE)
            ):
                search.in_index()
        return search.packs


def _index_is_within(repository: Repository, budget: int) -> bool:
    """Return whether all index objects have at most `budget` bytes. Lists no more than it must."""
    for listed in repository.list_objects(layout.INDEXES):
        budget -= listed.size
        if budget < 0:
            return False
    return True
