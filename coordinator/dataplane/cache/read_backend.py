"""Reading a repository from the nearest source: this node's cache, those of its peers, the store.

The store is the repository's own directory or bucket. `CacheLocations` says which nodes cache which object.
It need not name each pack: a tree's part of a snapshot, its *share*, has a *listing*, a cached object
with the names and sizes of its packs. The listings are read when a pack is first asked for.
"""

from __future__ import annotations

import json
import os
import threading
from base64 import b64decode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from cw_snapshot.coordinator.dataplane.cache.forwarding_backend import ForwardingBackend
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.peers import CachePeer
from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare, listing_of
from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import WHOLE_PACK, Backend, StoredObject
from cw_snapshot.storage.errors import ObjectMissingError
from cw_snapshot.storage.pages import Bytes

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.caches import CacheLocationsJson

_STORE = ""
"""The name that stands for the store in a list of the nodes from which an object can be read."""


@dataclass(frozen=True, slots=True)
class CacheLocations:
    """Which nodes cache each pack, index and manifest of a job's snapshots, and how to reach those nodes'
    caches. Serialisable as JSON.
    """

    job: str
    peers: dict[str, tuple[str, int, str]] = field(repr=False)
    """By node name: the host and port of the node's cache server, and the secret that grants access to this
    job's data there.
    """
    objects: dict[str, tuple[int, list[str]]]
    """By object name: its size in bytes, and the nodes that cache it."""
    small: dict[str, str] = field(default_factory=dict, repr=False)
    """The content of the repository's config, keys and commits, by object name, in base64. They are small
    enough to be passed along instead of fetched.
    """
    whole: bool = False
    """Whether these locations cover every object that a restore needs, so that listing objects need not ask
    the store.
    """
    listings: list[str] = field(default_factory=list)
    """The names of those `objects` that list the packs of a tree's share (see `shares.py`). The nodes that
    hold a listing also hold its packs.
    """

    def with_shares(
        self, shares: Iterable[HeldShare], peers: Mapping[str, tuple[str, int, str]]
    ) -> CacheLocations:
        """Return these locations and those of `shares`.

        :param peers: as the field of that name, for at least the nodes that hold these shares.
        """
        objects = dict(self.objects)
        listings = dict.fromkeys(self.listings)
        needed_peers = dict(self.peers)
        for share in shares:
            objects |= {name: (size, share.nodes) for name, size in share.objects.items()}
            listings[listing_of(share.objects)] = None
            needed_peers |= {node: peers[node] for node in share.nodes}
        return replace(self, peers=needed_peers, objects=objects, listings=list(listings))

    def to_json(self) -> CacheLocationsJson:
        """Return the arguments of the constructor."""
        # Not `asdict`, whose deep copy would cost a millisecond for each node.
        return {
            "job": self.job,
            "peers": self.peers,
            "objects": self.objects,
            "small": self.small,
            "whole": self.whole,
            "listings": self.listings,
        }


class NearestFirstBackend(ForwardingBackend):
    """A backend that reads from this node's cache, then from other nodes' caches, then from the store.

    Writes go straight to the store.

    :param node: this node, whose cache is `own`.
    """

    def __init__(self, url: str, where: CacheLocations, node: str = "", own: NodeCache | None = None) -> None:
        super().__init__(url)
        self.where = where
        self._node = node
        self._own_cache = own
        self._small = {name: b64decode(text) for name, text in where.small.items()}
        self._sizes = {name: size for name, (size, _) in where.objects.items()}
        self._sizes |= {name: len(data) for name, data in self._small.items()}
        self._holders = {name: nodes for name, (_, nodes) in where.objects.items()}
        self._unread_listings = list(where.listings)
        self._listing_lock = threading.Lock()
        self._peers = {name: CachePeer(where.job, *peer) for name, peer in where.peers.items()}
        self._only_source: Sequence[str] = ()
        """In a view from `replicas`, the only source to read from."""
        self._lock = threading.Lock()
        self.source_bytes = {"cache": 0, "peers": 0, "store": 0}

    def cached_objects(self) -> Mapping[str, int]:
        """Return the size in bytes of each object that the caches should have, by name.

        This reads the unread listings, and adds their packs to `_sizes` and `_holders`.

        :raises CwError: a share's listing can't be read.
        """
        self._read_listings()
        return self._sizes

    def _read_listings(self) -> None:
        """Learn the sizes and holders of the packs in all unread listings. Each listing is tried once."""
        with self._listing_lock:
            while self._unread_listings:
                listing = self._unread_listings.pop()
                for name, size in json.loads(bytes(self.get_range(listing))).items():
                    self._sizes[name] = size
                    self._holders[name] = [*self._holders.get(name, ()), *self._holders[listing]]

    def _read_listings_for(self, name: str) -> None:
        """Read the listings if `name` is that of a pack, or the start of one. The packs of a listing that
        can't be read will come from the store.
        """
        if not name.startswith(layout.PACKS):
            return
        while True:  # after a listing has failed, go on with the rest
            with suppress(CwError):
                self._read_listings()
                return

    def head(self, name: str) -> int | None:
        self._read_listings_for(name)
        if name in self._sizes:
            return self._sizes[name]
        return None if self._does_without(name) else super().head(name)

    def _does_without(self, name: str) -> bool:
        """Return whether an object that no cache has counts as missing. Those under LOCATIONS and METADATA
        are only shortcuts, for which a restore from the caches must not wait: the store may be unreachable.
        """
        if name.startswith(layout.LOCATIONS):
            return self.where.whole
        return name.startswith(layout.METADATA) and bool(self.where.objects)

    def list(self, prefix: str) -> Iterator[StoredObject]:
        if not self.where.whole:
            return super().list(prefix)
        self._read_listings_for(prefix or layout.PACKS)
        sizes = self._sizes.copy()  # another thread may be reading the listings
        return (StoredObject(name, size, 0) for name, size in sizes.items() if name.startswith(prefix))

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._get(name, offset, length, None)

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        return self._get(name, offset, len(buffer), buffer)

    def get_whole(self, name: str, limit: int) -> Bytes | int:
        self._read_listings_for(name)
        if name in self._sizes or self._does_without(name):
            return super().get_whole(name, limit)
        data = self._store().get_whole(name, limit)
        if not isinstance(data, int):
            with self._lock:
                self.source_bytes["store"] += len(data)
        return data

    @property
    def read_size(self) -> int:
        return WHOLE_PACK

    def _get(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        if name in self._small:
            return self._small[name][offset:][:length]
        error: CwError = ObjectMissingError(name=name, store="the caches")
        evidence = []
        for source in self._only_source or self._sources(name):
            try:
                if source == _STORE and buffer:
                    kind = "store"
                    data = self._store().get_range_into(name, offset, buffer)
                elif source == _STORE:
                    kind = "store"
                    data = super().get_range(name, offset, length)
                else:
                    kind = "cache" if source == self._node else "peers"
                    data = self._read_from_cache(source, name, offset, length, buffer)
            except OSError as failure:
                evidence.append(f"the cache of {source}: {failure}")
            except CwError as failure:
                error = failure
            else:
                with self._lock:
                    self.source_bytes[kind] += len(data)
                return data
        error.evidence += evidence
        raise error

    def replicas(self, name: str) -> Iterator[Backend]:
        """Yield a backend for each source of the object, so that a reader can get past a damaged copy."""
        for source in self._sources(name):
            view = copy(self)
            view._only_source = [source]
            yield view

    def _sources(self, name: str) -> Sequence[str]:
        """Return the sources in the order to try: this node, its peers, the store, and silent peers."""
        self._read_listings_for(name)
        nodes = sorted(dict.fromkeys(self._holders.get(name, ())), key=lambda node: node != self._node)
        silent = [node for node in nodes if self._peers[node].failed]
        # No listing names a prefetched pack, or one that an older take has left here.
        own_cache = self._own_cache if name.startswith(layout.PACKS) and self._node not in nodes else None
        if own_cache and own_cache.has(self.where.job, name):
            nodes.insert(0, self._node)
        return [*(node for node in nodes if node not in silent), _STORE, *silent]

    def _read_from_cache(
        self, node: str, name: str, offset: int, length: int | None, buffer: memoryview | None
    ) -> Bytes:
        own_cache = self._own_cache if node == self._node else None
        with own_cache.open(self.where.job, name, waits=True) if own_cache else nullcontext() as file:
            size = self._sizes.get(name) or (os.fstat(file.fileno()).st_size if file else 0)
            length = max(0, size - offset) if length is None else length
            data = buffer or np.empty(length, np.uint8).data
            if file:
                file.seek(offset)
                if file.readinto(data) != length:
                    raise OSError(f"{name} is truncated")
            else:
                self._peers[node].read(name, offset, data)
        # Any object but a pack is checked against the digest in its name. Packs are left to their readers,
        # which verify each chunk and try `replicas` if one is damaged.
        can_verify = length == size and not name.startswith(layout.PACKS)
        if can_verify and layout.content_digest(data) != layout.digest_of(name):
            raise OSError(f"{name} is damaged")
        return data

    def close(self) -> None:
        for peer in self._peers.values():
            peer.close()
