"""Indexing packs while a take still runs, so that the next take can reuse their chunks if this one is
interrupted.

From time to time the take writes an *interim* index object, which lists the chunks of the packs uploaded so
far. Takes and restores treat it like any other index object, so nobody has to know whether its writer is
alive. A prune leaves its packs alone for as long as it allows a take to last (`--free-after`). A take that
finishes replaces its interim index objects with a single one.

The next take does not read the index, so each interim object is also stored as a *hint*, under a name that
holds the job and the tree. At the end the take writes the tree's *locations*: one more object in the format
of an index, with all packs that the tree stored or reused. A copy of that object replaces all its hints.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS, Backend
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import StoreError
from cw_snapshot.storage.format.index import IndexedPack, encode_index
from cw_snapshot.storage.pages import Bytes

_GROWTH = 4
"""How seldom a running take adds its new packs to the chunk index: it waits until their size reaches the size
that it has already indexed, divided by this number. Packs that are not indexed are wasted if the take is
interrupted, and this keeps them to a fifth of what it stored. It also keeps the index objects few, about 30
for 100 GiB, which matters because every reader must read them all.
"""


class IndexWriter:
    """Writes the index objects, which say in which pack each chunk is, for the new packs of one tree.
    Thread-safe.
    """

    def __init__(
        self, backend: Backend, cipher: RepositoryCipher, *, least: int, hints: str = "", folder: str = ""
    ) -> None:
        """Prepare to write, without asking the store anything.

        :param least: the fewest bytes of new packs for which an index object is written before the take ends.
        :param hints: the prefix of the names of the tree's hints; empty to write none.
        :param folder: the folder of the new packs, if the repository keeps its index objects by folder (it is
            *large*). Otherwise empty.
        """
        self._prefix = layout.in_folder(layout.INDEXES, folder)
        self._hints = hints
        self._backend = backend
        self._cipher = cipher
        self._least = least
        self._lock = threading.Lock()
        self._pending: list[IndexedPack] = []
        self._pending_bytes = self._indexed_bytes = 0
        self._interim: list[str] = []
        """The digests of the interim index objects."""

    def add_pack(self, pack: IndexedPack) -> None:
        """Note a pack that is now in the store. Once enough have gathered, write an interim index object
        for them, so that the next take can reuse them if this one is interrupted.
        """
        with self._lock:
            self._pending.append(replace(pack, interim=True))
            self._pending_bytes += pack.size
            if self._pending_bytes < max(self._least, self._indexed_bytes // _GROWTH):
                return
            packs = self._pending
            self._pending = []
            self._indexed_bytes += self._pending_bytes
            self._pending_bytes = 0
        self._interim.append(self._put(encode_index(packs, self._cipher), self._prefix, self._hints))

    def finish(self, packs: Sequence[IndexedPack]) -> str | None:
        """Write one index object for all the tree's new packs, and delete the interim ones written during
        the take. Return its digest, or None if there are no packs.
        """
        if not packs:
            return None
        digest = self._put(encode_index(packs, self._cipher), self._prefix)
        # The interim objects go only after that write, since other snapshots may already rely on their packs.
        self._try_to_delete([self._prefix + interim for interim in self._interim])
        return digest

    def write_locations(self, packs: Sequence[IndexedPack], old_hints: Sequence[str] = ()) -> str | None:
        """Write the tree's locations, and replace its hints with a copy of them. Return their digest, or None
        if there are no packs. Call it after `finish`.

        :param packs: all that the tree stored or reused.
        :param old_hints: the names of the hints of earlier takes.
        """
        digest = None
        if packs:
            digest = self._put(encode_index(packs, self._cipher, unique=True), layout.LOCATIONS, self._hints)
        if self._hints:
            self._try_to_delete([*old_hints, *(self._hints + interim for interim in self._interim)])
        return digest

    def _put(self, data: Bytes, *prefixes: str) -> str:
        """Store `data` below each prefix that is not empty, in order, and return its digest."""
        digest = layout.content_digest(data)
        for prefix in filter(None, prefixes):
            self._backend.put(prefix + digest, data)
        return digest

    def _try_to_delete(self, names: Sequence[str]) -> None:
        """Delete objects without retrying. A prune clears up what is left."""
        without_retries = self._backend.with_cancellation(lambda: True)
        with suppress(StoreError), ThreadPoolExecutor(REQUEST_THREADS) as pool:
            list(pool.map(without_retries.delete, names))
