"""Freeing the data of deleted entries at once, where a prune would wait for a day.

An *entry* is a checkpoint or a version of weights. A training that keeps two checkpoints has no room for a
day's worth of them. So it deletes the packs of the entries that it has expired, if it can prove that nobody
needs them (docs/internals/repository.md):

    search   read every manifest in the store, committed or not; keep each pack that has a chunk of theirs
    mark     name the other packs in a stored list of objects to delete (`trash.py`), without a grace period
    search   read the manifests that have appeared since
    delete   the packs that are still unneeded, the expired manifests and index objects, and last that list

Why no concurrent writer loses data:

- A writer of entries stores its manifest, then reads the marks, and then commits. So either the second search
  finds its manifest, or the writer finds the mark and does not rely on the pack.
- A take reuses only chunks of its previous snapshot, whose manifest the search has found.
- Other jobs' manifests are searched too. A prune keeps any one copy of a chunk, which may be in our packs.
- If a manifest can't be read, nothing is freed.

Whatever is not freed here, also after a kill at any instant, is left to a prune.

Writers of earlier releases don't read the marks before they commit. For them, the search is repeated every
second while packs are deleted. Such a writer still loses its data if it reuses a marked pack, and stores its
manifest and checks its packs within the second before that pack's deletion. Only a writer of entries with the
same name reuses our packs, or a take of 0.1.0 with the same pages. So a `Publisher` of weights must not share
its name with one of an earlier release.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError, TooManyManifestsError
from cw_snapshot.storage.format.commit import NodeManifest, folders_of
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.reader import load_manifest

OTHER_MANIFESTS = 4096
"""How many manifests are searched beyond twice the caller's own. The cost must not grow with other jobs."""
OTHER_MANIFEST_BYTES = 128 << 20
"""The same limit for their size."""
_SEARCH_SECONDS = 1.0

_Heads = NDArray[np.uint64]
"""The *heads* (first 64-bit words) of chunk ids. If two chunks share one, at worst an unneeded pack stays."""


def free_at_once(
    repository: Repository, expired: Sequence[NodeManifest], indexes: Iterable[str], own_entries: int
) -> int:
    """Delete these manifests, and those of their packs of which no other manifest has a chunk. Return the
    number of deleted packs.

    :param expired: manifests whose commits are deleted, and that no other commit names.
    :param indexes: the index objects that were written with them.
    :param own_entries: how many entries of that size the caller keeps, which extends the search's limit.
    :raises TooManyManifestsError: the search would pass its limit.
    :raises IntegrityError: another manifest can't be read, so any pack may be needed.
    """
    backend = repository.backend
    search = _ManifestSearch(repository, expired, own_entries)
    other_manifests = search.list_new()
    packs = _chunks_by_pack(repository, expired)
    packs = search.unneeded(packs, other_manifests)

    manifests = [node.digest for node in expired]
    trash_entries = trash.mark_for_immediate_deletion(
        backend, repository.cipher, sorted(packs), manifests, large=repository.config.large
    )

    deleted_packs = _delete_packs(repository, search, packs)
    _delete(repository, map(layout.manifest_name, manifests))
    # A manifest's shortcuts are the optional objects beside it: its list of packs, and a copy of its
    # metadata.
    _delete(repository, (name for node in expired for name in node.ref.shortcuts))
    _delete_indexes(repository, repository.index_keys(set(indexes), folders_of(expired)), deleted_packs)
    # The lists of marks go only if all their packs did, since a mark is never taken back. If a new manifest
    # needs a marked pack, a prune later copies the needed chunks out of it.
    if len(deleted_packs) == len(packs):
        _delete(repository, trash_entries)
    return len(deleted_packs)


def _chunks_by_pack(repository: Repository, nodes: Sequence[NodeManifest]) -> dict[str, _Heads]:
    """Return the heads of the chunks in each pack that these trees stored or reused, by the pack's digest."""

    def read(digest: str) -> dict[str, _Heads]:
        try:
            packs = read_locations(repository, digest)
        except IntegrityError:  # a prune finds those packs in the index
            return {}
        return {pack.digest: pack.entries["id"][:, 0].copy() for pack in packs}

    heads_by_pack: dict[str, _Heads] = {}
    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        for packs in pool.map(read, {node.locations for node in nodes if node.locations}):
            heads_by_pack.update(packs)
    return heads_by_pack


class _ManifestSearch:
    """Reads each manifest of the store once, except the expired ones."""

    def __init__(self, repository: Repository, expired: Sequence[NodeManifest], own_entries: int) -> None:
        self._repository = repository
        self._seen = {node.digest for node in expired}
        allowance = 2 * (own_entries + 1)
        self._count_left = OTHER_MANIFESTS + allowance * len(expired)
        self._bytes_left = OTHER_MANIFEST_BYTES + allowance * sum(node.size for node in expired)

    def list_new(self) -> list[ManifestRef]:
        """List the manifests that no earlier call has returned."""
        new_manifests = []
        for listed in self._repository.backend.list(layout.MANIFESTS):
            digest = layout.digest_of(listed.name)
            if digest is None or digest in self._seen:
                continue
            self._count_left -= 1
            self._bytes_left -= listed.size
            if self._count_left < 0 or self._bytes_left < 0:
                raise TooManyManifestsError(count=OTHER_MANIFESTS, mib=OTHER_MANIFEST_BYTES >> 20)
            self._seen.add(digest)
            new_manifests.append(ManifestRef(digest, listed.size))
        return new_manifests

    def unneeded(self, packs: dict[str, _Heads], manifests: Sequence[ManifestRef]) -> dict[str, _Heads]:
        """Return those of `packs` that have no chunk of these manifests.

        It does not matter where a manifest's writer put the chunk. A prune keeps any one copy, and takes of
        older releases reuse whatever the index has.
        """
        if not packs or not manifests:
            return packs
        heads = np.unique(np.concatenate(list(packs.values())))
        needed = np.zeros(len(heads), np.bool_)

        def search(ref: ManifestRef) -> None:
            with suppress(ObjectMissingError):  # deleted since the listing
                manifest_heads = load_manifest(self._repository, ref).chunks[:, 0]
                places = heads.searchsorted(manifest_heads).clip(max=len(heads) - 1)
                is_match = heads[places] == manifest_heads
                needed[places[is_match]] = True

        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            list(pool.map(search, manifests))
        return {
            digest: pack_heads
            for digest, pack_heads in packs.items()
            if not needed[heads.searchsorted(pack_heads)].any()
        }


def _delete_packs(repository: Repository, search: _ManifestSearch, marked: dict[str, _Heads]) -> set[str]:
    """Delete those of the marked packs that no new manifest needs, and return their digests.

    Writers of older releases don't read the marks before they commit, so the search is repeated meanwhile.
    """
    remaining = dict(marked)
    deleted: set[str] = set()
    searched_at = -math.inf
    while remaining:
        # The wall clock is used because this process may be taken and restored, and only that clock counts
        # the time in between.
        search_is_recent = 0 <= time.time() - searched_at < _SEARCH_SECONDS
        if not search_is_recent:
            new_manifests = search.list_new()
            while new_manifests:
                remaining = search.unneeded(remaining, new_manifests)
                new_manifests = search.list_new()
            searched_at = time.time()
        batch = list(islice(remaining, 4 * REQUEST_THREADS))
        _delete(repository, map(layout.pack_name, batch))
        deleted.update(batch)
        for digest in batch:
            del remaining[digest]
    return deleted


def _delete_indexes(repository: Repository, indexes: Iterable[str], deleted_packs: set[str]) -> None:
    """Delete the index objects that have only deleted packs. A prune rewrites the others."""

    def delete_if_empty(key: str) -> None:
        with suppress(IntegrityError):  # a prune has merged it
            if all(pack.digest in deleted_packs for pack in repository.read_index(key)):
                repository.backend.delete(layout.index_name(key))

    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        list(pool.map(delete_if_empty, indexes))


def _delete(repository: Repository, names: Iterable[str]) -> None:
    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        list(pool.map(repository.backend.delete, names))
