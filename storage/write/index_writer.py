"""Indexing packs while a take still runs, so that the next take can use them if this one is interrupted.

An interim index is an ordinary index object over packs that are durable. Takes and restores treat it
like any other, so nobody has to know whether its writer is alive; prunes spare its packs for a whole grace.
A writer that finishes replaces its interim indexes with a single one.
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

_GROWTH = 4
"""The next interim index is written when the unindexed packs reach a quarter of the indexed bytes. An
interruption then wastes at most a fifth of what was stored, and 100 GiB need about 30 objects, which every
reader must read.
"""


class IndexWriter:
    """Writes the index objects of one tree. Thread-safe."""

    def __init__(self, backend: Backend, cipher: RepositoryCipher, *, least: int) -> None:
        """:param least: the fewest bytes of packs for which an interim index is written."""
        self._backend = backend
        self._cipher = cipher
        self._least = least
        self._lock = threading.Lock()
        self._pending: list[IndexedPack] = []
        self._pending_bytes = self._indexed_bytes = 0
        self._interim: list[str] = []

    def add_pack(self, pack: IndexedPack) -> None:
        """Note a pack that is durable, and write an interim index if one is due."""
        with self._lock:
            self._pending.append(replace(pack, interim=True))
            self._pending_bytes += pack.size
            if self._pending_bytes < max(self._least, self._indexed_bytes // _GROWTH):
                return
            packs, self._pending = self._pending, []
            self._indexed_bytes += self._pending_bytes
            self._pending_bytes = 0
        self._interim.append(self._write(packs))

    def finish(self, packs: Sequence[IndexedPack]) -> str | None:
        """Write one index of all the tree's packs, and delete the interim ones. Return its digest, or None if
        there are no packs.
        """
        if not packs:
            return None
        digest = self._write(packs)
        # Only now: other snapshots may rely on these packs already. A prune merges what can't be deleted.
        impatient = self._backend.with_cancellation(lambda: True)
        with suppress(StoreError), ThreadPoolExecutor(REQUEST_THREADS) as pool:
            list(pool.map(impatient.delete, map(layout.index_name, self._interim)))
        return digest

    def _write(self, packs: Sequence[IndexedPack]) -> str:
        data = encode_index(packs, self._cipher)
        digest = layout.content_digest(data)
        self._backend.put(layout.index_name(digest), data)
        return digest
