"""Rebuilding the index, which says in which pack each chunk is, from the list of chunks at the end of each
pack.

The index is stored as several *index objects*, each named by its hash. The same packs give the same object,
so a damaged object is rebuilt under its own name, unless a prune wrote it. The new object is written before
damaged ones are deleted. An index of a newer version is left alone.

Damaged *locations*, the optional lists of one tree's packs, are deleted and not rebuilt.
"""

from __future__ import annotations

from dataclasses import dataclass

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    IndexDamagedError,
    IntegrityError,
    ObjectUnreadableError,
    UnsupportedFormatError,
)


@dataclass(frozen=True)
class RebuildResult:
    index: str | None
    """Digest of the new index object, or None if none was needed. A large repository may get one for each
    folder; this is then the first.
    """
    packs: int
    """The number of packs that were indexed anew."""
    removed: tuple[str, ...]
    """Digests of index objects and locations that were damaged and are deleted now."""
    problems: tuple[IntegrityError, ...]
    """The errors of packs whose own list of chunks can't be read; their chunks stay out of the index."""


def rebuild_index(repository: Repository) -> RebuildResult:
    """Repair the index that says in which pack each chunk is: write a new index object for all packs that no
    intact one lists, then delete the damaged index objects and locations.

    Intact index objects stay. May be interrupted and repeated, and may run beside a take: at worst a pack is
    indexed twice.

    :raises UnsupportedFormatError: a newer cw-snapshot has written an index object, which this version can't
        rebuild.
    """
    indexed: dict[str, int] = {}
    damaged_keys = []
    unread_keys = []
    for key in repository.list_indexes():
        try:
            indexed.update((pack.digest, pack.size) for pack in repository.read_index(key))
        except UnsupportedFormatError:
            raise
        except ObjectUnreadableError:
            unread_keys.append(key)
        except IntegrityError:
            damaged_keys.append(key)

    packs = repository.list_packs().items()
    unindexed = {digest: size for digest, size in packs if indexed.get(digest) != size}
    new_packs, problems = repository.read_footers(unindexed)
    new_keys = repository.put_index(new_packs)

    # An index object whose read has failed may be intact. It goes only if every pack is indexed without it.
    if not problems:
        damaged_keys += unread_keys
    index = layout.digest_of(new_keys[0]) if new_keys else None
    # The same packs give the same object: a damaged one may just have been replaced by an intact one.
    removed = tuple(key for key in damaged_keys if key not in new_keys)
    for key in removed:  # only now: the new one is durable
        repository.backend.delete(layout.index_name(key))
    # A large repository has a *fence*: an empty index object that keeps older releases from pruning. It is in
    # no folder, so if we removed a key that is not `FOLDER/DIGEST`, that may have been the fence.
    if repository.config.large and any("/" not in key for key in removed):
        repository.put_fence()
    for stored in list(repository.backend.list(layout.LOCATIONS)):
        try:
            repository.read_pack_list(stored.name)
        except IndexDamagedError:  # without them, a reader searches the index
            repository.backend.delete(stored.name)
            removed += (stored.name.removeprefix(layout.LOCATIONS),)
        except IntegrityError:
            continue
    return RebuildResult(index=index, packs=len(new_packs), removed=removed, problems=tuple(problems))
