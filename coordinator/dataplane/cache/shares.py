"""A tree's *share* of a cached snapshot: its manifest, its locations, and the packs that those list.

A tree's *locations* are a repository object that says in which packs its chunks are. A node has *pinned* a
share once the pin file in its cache names it (see `pins.py`).

The names of the packs are in a *listing*, an object that only caches hold. So the coordinator handles a few
names for each tree, however large the tree is, and the agents need no key to the repository.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from cw_snapshot.coordinator.dataplane.cache.node_cache import CacheEntry
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.format.manifest import ManifestRef

LISTINGS = "listings/"
CHECKSUMS = "checksums/"
"""The prefix of an object in a save's share, with the digest of each of its packs' bytes. A pack's name does
not cover its chunks, and the uploader must not make a damaged one durable.
"""
_COMMIT_COPIES = 3
Share = dict[str, int]
"""The size in bytes of each object of a share that is not a pack, by name. One of them is the listing."""


@dataclass(slots=True)
class HeldShare:
    """A tree's share, and the nodes that have pinned it."""

    objects: Share
    nodes: list[str] = field(default_factory=list)
    complete: bool = False
    """Whether at least one of these nodes has all its objects."""


def write_share(
    entry: CacheEntry, ref: ManifestRef, packs: Mapping[str, int], more: Collection[str] = ()
) -> Share:
    """Put the listing of a tree that was just stored in `entry` beside it, and return the tree's share.

    :param packs: the size in bytes of each pack in the tree's locations, by name.
    :param more: the names of further objects in `entry` that belong to the share.
    """
    names = (put_table(entry, LISTINGS, packs), layout.manifest_name(ref.digest), *ref.shortcuts, *more)
    return {name: entry.path(name).stat().st_size for name in names}


def put_table(entry: CacheEntry, prefix: str, table: Mapping[str, object]) -> str:
    """Put a JSON object into `entry`, and return its name, which ends with its digest."""
    content = json.dumps(table, sort_keys=True, separators=(",", ":")).encode()
    name = prefix + layout.content_digest(content)
    entry.put(name, content)
    return name


def listing_of(share: Share) -> str:
    """Return the name of the object that lists a share's packs."""
    return next(name for name in share if name.startswith(LISTINGS))


def is_complete(entry: CacheEntry, share: Share, present: Mapping[str, int]) -> bool:
    """Return whether `entry`, whose objects have the sizes `present`, has all of a share."""
    listing = listing_of(share)
    with suppress(OSError):
        content = entry.path(listing).read_bytes()
        if layout.content_digest(content) == layout.digest_of(listing):
            expected_sizes = share | json.loads(content)
            return all(present.get(name) == size for name, size in expected_sizes.items())
    return False


def names_for_restore(ref: ManifestRef) -> list[str]:
    """Return one object's name for each share that holds chunks of this tree.

    Those are its own share, and the shares of `ref.peers`: trees that deduplicate as a group store chunks for
    each other.
    """
    return [layout.manifest_name(ref.digest), *map(layout.locations_name, ref.peers)]


def commit_keepers(nodes: Collection[str]) -> list[str]:
    """Return the nodes whose pin files hold the commit: up to three, far apart in the list.

    The commit names every tree, so a copy on each node would grow with the square of their number.
    """
    stride = max(1, len(nodes) // _COMMIT_COPIES)
    return list(nodes)[::stride][:_COMMIT_COPIES]
