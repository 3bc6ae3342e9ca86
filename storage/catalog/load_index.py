"""Reading all index objects of a repository while others write and replace them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog.footers import read_footers
from cw_snapshot.storage.catalog.trash import TrashEntry, boot_clock, marked_among, read_trash
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError, UnsupportedFormatError
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack

if TYPE_CHECKING:
    from cw_snapshot.storage.catalog.repository import Repository

_TRIES = 8

OnDamage = Callable[[IntegrityError], None]


def load_index(
    repository: Repository, on_damage: OnDamage | None, trash: Iterable[TrashEntry] | None
) -> ChunkIndex:
    """See :meth:`Repository.load_index`."""
    loaded = boot_clock()
    damage: list[IntegrityError] = []
    packs = _read_indexes(repository, damage.append)
    for error in damage:
        if on_damage is None and isinstance(error, UnsupportedFormatError):
            raise error
        (on_damage or repository.warn)(error)
    # In this order: a prune deletes packs before their entry, so one that was condemned is either
    # in an entry or not listed any more.
    if trash is None:
        trash = read_trash(repository.backend, repository.sealer)
    # Listed after the indexes were read: a pack is durable before an index names it.
    sizes = repository.list_packs()
    condemned = marked_among(trash, packs.keys())
    if damage:
        unindexed = {digest: size for digest, size in sizes.items() if digest not in packs}
        found, _ = read_footers(repository.backend, repository.sealer, unindexed)
        packs.update((pack.digest, pack) for pack in found)
        # No index object that others can read names them, and perhaps none ever will.
        condemned = {*condemned, *unindexed}
    lost = {digest for digest, pack in packs.items() if sizes.get(digest) != pack.size}
    complete = sizes.keys() <= packs.keys()
    return ChunkIndex(packs.values(), lost, condemned, loaded, complete=complete)


def _read_indexes(repository: Repository, on_damage: OnDamage) -> dict[str, IndexedPack]:
    """All packs that are indexed, even if prunes and takes replace index objects meanwhile."""

    def read(digest: str) -> list[IndexedPack] | IntegrityError:
        try:
            return repository.read_index(digest)
        except IntegrityError as error:
            return error

    packs: dict[str, IndexedPack] = {}
    done: set[str] = set()
    pool = ThreadPoolExecutor(REQUEST_THREADS)
    try:
        for turn in range(_TRIES + 1):
            # At least twice: a listing that runs during a replacement may miss both the old and the new.
            again = turn == 0
            digests = [digest for digest in repository.list_indexes() if digest not in done]
            for digest, found in zip(digests, pool.map(read, digests), strict=True):
                if isinstance(found, ObjectMissingError) and turn < _TRIES:
                    again = True
                    continue
                if isinstance(found, IntegrityError):
                    on_damage(found)
                else:
                    packs.update((pack.digest, pack) for pack in found)
                done.add(digest)
            if not again:
                break
    finally:
        pool.shutdown(cancel_futures=True)
    return packs
