"""Storing a tree's files and process memories (streams) as packs, an index object, locations and a
manifest.

`stream_writer.py` makes the packs. While they are stored, a provisional index of them is written now and
then. `TreeWriter.finish` then writes, in this order:

    index object   the chunks in each of the tree's new packs
    locations      the same for all packs that the tree stored or reused, so that a reader needs no index
    hint           a copy of the locations, under a name by which the tree's next take finds it
    metadata       for a large manifest, a copy of its metadata
    manifest       the chunks of each stream

The data becomes a snapshot only when a commit names the manifest. A failure leaves unreferenced data, and the
next take reuses the indexed part.

Until the commit, a prune may mark the tree's packs for deletion and delete them. `packs_unmarked` and
`packs_exist` let the caller check for that (`safe_commit.py`).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import object_sizes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.chunk_ids import Ids, unique_ids
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import (
    ZERO,
    Manifest,
    ManifestRef,
    ManifestStream,
    encode_manifest,
    join_zero_extents,
)
from cw_snapshot.storage.interfaces import ChunkBroker, PageSource
from cw_snapshot.storage.pipeline import PipelineMonitor
from cw_snapshot.storage.write.batches import StoredStream, join_parts
from cw_snapshot.storage.write.index_writer import IndexWriter
from cw_snapshot.storage.write.known_chunks import KnownChunks
from cw_snapshot.storage.write.stats import WriteStats
from cw_snapshot.storage.write.stream_writer import StreamWriter, WriterSizes

LARGE_MANIFEST = 4096
"""The number of chunks from which a manifest's metadata is also stored as an object of its own. A smaller
manifest costs about as much to read as any one request.
"""
_SLOW_SECONDS = 300
"""How long a tree must have taken before it is worth reading the marks for deletion again at its end."""


class TreeWriter:
    """Stores the files and process memories (streams) of one tree. Use as a context manager, so that its
    threads end.

    The first error in any stage, a source's or the store's, stops everything. It is raised once,
    from whichever call is waiting or comes next; other calls raise `StoppedError` with it as the
    cause. After an error nothing can be stored any more, and `finish` makes no manifest.
    """

    def __init__(
        self,
        repository: Repository,
        broker: ChunkBroker,
        *,
        threads: int,
        memory: int,
        compression: Compression = Compression.AUTO,
        progress: Callable[[WriteStats], None] | None = None,
        worker_init: Callable[[], None] | None = None,
        sizes: WriterSizes | None = None,
        probe: bool = True,
        restorable: bool = True,
    ) -> None:
        """Check that the store is writable, and start the threads that compress and upload.

        :param broker: decides which chunks this writer stores. Only a `KnownChunks` also tells in which packs
            the reused chunks are. With another broker the locations lack those, and readers search the index.
        :param threads: threads that hash and compress.
        :param memory: bytes for buffers; the manifest's tables (48 bytes per chunk) come on top.
        :param progress: called with the totals after each buffer of pages, by one thread at a time, with
            ascending numbers. It must be quick.
        :param worker_init: called first in each thread, for example to lower its priority.
        :param probe: False to skip the check that the store is writable. It is worth its requests only if a
            job would otherwise be paused in vain.
        :param restorable: whether this process may itself be taken and restored (see `PackUploader`).
        :raises MemoryBudgetError: `memory` is too small.
        :raises StoreError: the store can't be written to.
        """
        self._monitor = monitor = PipelineMonitor()
        self._backend = repository.backend.with_cancellation(monitor.failed)
        if probe:
            self._backend.check_writable()
        self._repository = repository
        self._started_at = trash.boot_clock()
        sizes = sizes or WriterSizes()
        self._known_chunks = broker if isinstance(broker, KnownChunks) else None
        hints = self._known_chunks.hints_prefix if self._known_chunks else ""
        self.folder = ""
        """The folder of the tree's new packs, if the repository is *large* (pruned by folder). Else empty."""
        if repository.config.large:
            self.folder = self._known_chunks.folder if self._known_chunks else secrets.choice(layout.FOLDERS)
        self._indexes = IndexWriter(
            self._backend, repository.cipher, least=2 * sizes.pack_target, hints=hints, folder=self.folder
        )
        self.needed_packs: dict[str, int] = {}
        """The size of each pack in the tree's locations, by name. `finish` fills it."""
        self._other_packs: list[IndexedPack] = []
        self._other_streams: list[StoredStream] = []
        self._dropped_names: set[str] = set()
        self._streams = StreamWriter(
            monitor,
            repository,
            broker,
            threads=threads,
            memory=memory,
            on_stored=self._indexes.add_pack,
            compression=compression,
            progress=progress,
            worker_init=worker_init,
            sizes=sizes,
            restorable=restorable,
            folder=self.folder,
        )

    @property
    def stats(self) -> WriteStats:
        return self._streams.stats

    @property
    def buffer_bytes(self) -> int:
        """The most bytes that the buffers can occupy until the next `resize`."""
        return self._streams.buffer_bytes

    def resize(self, memory: int) -> None:
        """Change how many bytes the writer may use for its buffers: see `StreamWriter.resize`."""
        self._streams.resize(memory)

    def add_stream(
        self, name: str, source: PageSource, lane: str, size: int | None = None, *, begin: float = 0
    ) -> None:
        """Read all pages of `source`, a file or a process's memory, and store them under `name` in the tree's
        manifest: see `StreamWriter.add_stream`.
        """
        self._streams.add_stream(name, source, lane, size, begin=begin)

    def add_stored_pack(self, pack: IndexedPack) -> None:
        """Note a durable pack that a `StreamWriter` in another process has stored for this tree."""
        self._other_packs.append(pack)
        self._indexes.add_pack(pack)

    def add_stored_stream(self, stream: StoredStream) -> None:
        """Add a stream that a `StreamWriter` in another process has stored. Streams of one name are parts of
        one stream, and must not overlap.
        """
        self._other_streams.append(stream)

    @property
    def previous_metadata(self) -> Mapping[str, Any]:
        """The tree's metadata in the previous snapshot; empty if the broker knows none."""
        previous = self._known_chunks.previous if self._known_chunks else None
        return previous.metadata if previous else {}

    def reuse_stream(self, name: str) -> bool:
        """Add the stream of this name from the tree's previous snapshot, without reading anything. Return
        False if there is none, or if a prune has deleted or marked a pack of it.

        Its packs enter the tree's locations, and so are checked before the commit like all reused ones.
        """
        stream = self._known_chunks.previous_stream(name) if self._known_chunks else None
        if stream:
            self._other_streams.append(stream)
        return stream is not None

    def drop_streams(self, names: Iterable[str]) -> None:
        """Leave streams that were added out of the manifest. Other trees may still rely on their packs."""
        self._dropped_names.update(names)

    def finish(self, metadata: Mapping[str, Any]) -> ManifestRef:
        """Wait until all packs are durable, then write the index, the locations and the manifest. Call it
        after every `add_stream` has returned.

        :param metadata: a JSON object, kept in the manifest.
        """
        try:
            stored = self._streams.finish()
            with self._monitor.reporting():
                packs = [*stored.packs, *self._other_packs]
                index = self._indexes.finish(packs)
                parts = [*stored.streams, *self._other_streams]
                streams = join_parts([part for part in parts if part.name not in self._dropped_names])
                return self._write_manifest(streams, metadata, packs, index)
        finally:
            self.close()

    def unmarked_after(self) -> float:
        """Check that none of the tree's packs is marked for deletion, and return the time of this check, in
        seconds since the writer's start. Return 0 if a pack is marked, or if the writer was so quick that the
        check is skipped.

        Call it after `finish` and before `packs_exist`, because a deleted pack has no mark either.
        """
        seconds = trash.boot_clock() - self._started_at
        if seconds < _SLOW_SECONDS:
            return 0.0
        return seconds if self.packs_unmarked() else 0.0

    def packs_unmarked(self) -> bool:
        """Return whether none of the tree's packs is marked for deletion. Call it after `finish` and before
        `packs_exist`.
        """
        marked = trash.MarkedPacks(self._backend, self._repository.cipher)
        return not any(layout.digest_of(name) in marked for name in self.needed_packs)

    def packs_exist(self) -> bool:
        """Return whether the store has every pack that the tree stored or reused. Call it after `finish`, as
        late as possible before the commit (`safe_commit.NodeChecks`).
        """
        return object_sizes(self._backend, list(self.needed_packs)) == list(self.needed_packs.values())

    def close(self) -> None:
        """Abort unless finished, and wait for the threads to exit. Idempotent."""
        self._streams.close()

    def __enter__(self) -> TreeWriter:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _write_manifest(
        self,
        stored: Sequence[StoredStream],
        metadata: Mapping[str, Any],
        packs: Sequence[IndexedPack],
        index: str | None,
    ) -> ManifestRef:
        # The manifest lists each chunk once, and the extents refer to it by its number in that list.
        ids = [stream.ids for stream in stored]
        chunks, numbers = unique_ids(np.concatenate(ids) if ids else np.zeros((0, 4), np.uint64))
        streams = {}
        position = 0
        for stream in stored:
            extents = stream.extents.copy()
            extents["chunk"][extents["chunk"] != ZERO] = numbers[position : position + len(stream.ids)]
            streams[stream.name] = ManifestStream(stream.name, stream.size, join_zero_extents(extents))
            position += len(stream.ids)

        if self._known_chunks:
            packs = [*packs, *self._known_chunks.packs_with(chunks)]
        self.needed_packs = {layout.pack_name(pack.digest): pack.size for pack in packs}
        locations = self._indexes.write_locations(
            packs, self._known_chunks.old_hints if self._known_chunks else ()
        )

        metadata_digest = None
        if len(chunks) >= LARGE_MANIFEST:
            metadata_digest, _ = self._put(layout.metadata_name, Manifest(metadata, {}, chunks[:0]))
        digest, size = self._put(layout.manifest_name, Manifest(metadata, streams, chunks, locations))
        return ManifestRef(
            digest, size, index, locations, metadata_digest, folders=self._folders_of(packs, chunks)
        )

    def _folders_of(self, packs: Sequence[IndexedPack], chunks: Ids) -> frozenset[str] | None:
        """Return the folders that the tree relies on, or None if they are unknown (`ManifestRef.folders`)."""
        if not self.folder:  # not a large repository
            return None
        # Any broker but `KnownChunks` may have vouched for a chunk in a pack of which we know nothing.
        if not self._known_chunks and not ChunkIndex(packs).contains(chunks).all():
            return None
        return frozenset(layout.folder_of_pack(pack.digest) for pack in packs)

    def _put(self, name_of: Callable[[str], str], manifest: Manifest) -> tuple[str, int]:
        """Store `manifest`, and return its digest and size."""
        data = encode_manifest(manifest, self._repository.cipher)
        digest = layout.content_digest(data)
        self._backend.put(name_of(digest), data)
        return digest, len(data)
