"""Merging small index objects (the stored lists of which pack holds which chunks), and rewriting those that
name deleted packs.

Prunes and some readers read all index objects, so there should be few. A merge deletes one only after writing
all its content to another, so each pack is always in at least one. A reader that finds one gone lists them
again. Each new object has a unique name, even for identical content: otherwise two concurrent merges could
each delete an object that the other has just written.

Index objects are replaced without a grace period. Readers always list them twice, because one listing may
miss both the old and the new object.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.trash import may_delete
from cw_snapshot.storage.errors import ObjectMissingError, StoreNotPermittedError
from cw_snapshot.storage.format.index import IndexedPack

SMALL_INDEX_SIZE = 4 << 20
"""The size in bytes below which a prune may merge an object of the chunk index with others."""
MAX_SMALL_INDEXES = 16
"""Small index objects are merged only when there are more than this many."""
MAX_MERGED_ENTRIES = 500_000
"""The number of chunks at which a prune that merges small objects of the chunk index starts another merged
object. An index object of that many chunks has 28 MB.
"""


@dataclass(frozen=True)
class MergeResult:
    written: int = 0
    removed: int = 0


def merge_indexes(repository: Repository, gone: Collection[str]) -> MergeResult:
    """Merge small index objects if there are many, and remove the packs in `gone` from all index objects.

    :param gone: digests of packs that no longer exist and that nothing needs.
    """
    small_count = sum(size < SMALL_INDEX_SIZE for size in repository.list_indexes().values())
    has_many_small = small_count > MAX_SMALL_INDEXES
    if not has_many_small and not gone:
        return MergeResult()
    if not may_delete(repository.backend):  # a merge would only add objects
        return MergeResult()

    packs_by_index: dict[str, list[str]] = {}
    sizes = repository.list_indexes()
    for key in sizes:
        with suppress(ObjectMissingError):  # another prune was faster
            packs_by_index[key] = [pack.digest for pack in repository.read_index(key)]
    # `repo upgrade` may have made the repository large since we opened it. Our merge would then move index
    # objects out of their folders, and delete the *fence*: the empty one that stops older releases' prunes.
    if _was_upgraded_meanwhile(repository, packs_by_index):
        return MergeResult()

    # Rewrite each object that is one of many small ones, names a deleted pack, or shares a pack with another.
    index_counts = Counter(pack for packs in packs_by_index.values() for pack in packs)
    rewritten = []
    for key, packs in packs_by_index.items():
        is_too_small = has_many_small and sizes[key] < SMALL_INDEX_SIZE
        if is_too_small or any(pack in gone or index_counts[pack] > 1 for pack in packs):
            rewritten.append(key)
    with_existing_packs = [key for key in rewritten if any(pack not in gone for pack in packs_by_index[key])]
    written = _write(repository, with_existing_packs, gone)
    removed = 0
    for key in rewritten:  # only now: what replaces them is durable
        with suppress(StoreNotPermittedError):  # an old object that must stay does no harm
            repository.backend.delete(layout.index_name(key))
            removed += 1
    return MergeResult(written, removed)


def _was_upgraded_meanwhile(repository: Repository, packs_by_index: Mapping[str, Collection[str]]) -> bool:
    """Return whether a repository that we opened as an ordinary one has a folder's index, or a fence."""
    if repository.config.large:
        return False
    # The key of a folder's index object is `FOLDER/DIGEST`, and only the fence has no packs.
    return any("/" in key or not packs for key, packs in packs_by_index.items())


def _write(repository: Repository, keys: list[str], gone: Collection[str]) -> int:
    """Copy these objects of the chunk index into new ones that name each pack once, and return how many were
    written.
    """
    skipped_digests = set(gone)
    packs: list[IndexedPack] = []
    written = 0

    def flush() -> None:
        nonlocal written
        written += len(repository.put_index(packs, unique=True))
        packs.clear()

    for key in keys:
        listed_packs: list[IndexedPack] = []
        with suppress(ObjectMissingError):  # another prune was faster
            listed_packs = repository.read_index(key)
        for pack in listed_packs:
            if pack.digest not in skipped_digests:
                skipped_digests.add(pack.digest)
                packs.append(pack)
        if sum(len(pack.entries) for pack in packs) >= MAX_MERGED_ENTRIES:
            flush()
    flush()
    return written
