"""Rebuilding the index, which says in which pack each chunk is, from the list of chunks at the end of each
pack.

The same packs give the same index object, so a damaged object is rebuilt under its own name, unless a prune
wrote it. The new index is written before damaged objects are deleted. An index of a newer version is left
alone.
"""

from __future__ import annotations

from dataclasses import dataclass

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IndexDamagedError, IntegrityError, UnsupportedFormatError
from cw_snapshot.storage.format.index import encode_index


@dataclass(frozen=True)
class RebuildResult:
    index: str | None
    """Digest of the new index object, or None if none was needed."""
    packs: int
    """The number of packs in the new index object."""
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
    damaged = []
    for digest in repository.list_indexes():
        try:
            indexed.update((pack.digest, pack.size) for pack in repository.read_index(digest))
        except UnsupportedFormatError:
            raise
        except IntegrityError:
            damaged.append(digest)

    packs = repository.list_packs().items()
    unindexed = {digest: size for digest, size in packs if indexed.get(digest) != size}
    found, problems = repository.read_footers(unindexed)
    index = None
    if found:
        data = encode_index(found, repository.cipher)
        index = layout.content_digest(data)
        repository.backend.put(layout.index_name(index), data)
    # The same packs give the same object: a damaged one may just have been replaced by an intact one.
    removed = tuple(digest for digest in damaged if digest != index)
    for digest in removed:  # only now: the new one is durable
        repository.backend.delete(layout.index_name(digest))
    for stored in list(repository.backend.list(layout.LOCATIONS)):
        try:
            repository.read_pack_list(stored.name)
        except IndexDamagedError:  # without them, a reader searches the index
            repository.backend.delete(stored.name)
            removed += (stored.name.removeprefix(layout.LOCATIONS),)
        except IntegrityError:
            continue
    return RebuildResult(index=index, packs=len(found), removed=removed, problems=tuple(problems))
