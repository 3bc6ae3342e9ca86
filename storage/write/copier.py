"""Copying a snapshot into another repository, which has its own chunking parameters and keys.

The snapshot's files and process memories are read back in address order and stored again, as in a take;
chunks that the other repository already has are not stored twice. The commit comes last and keeps the
snapshot's id: an interrupted copy leaves no partial snapshot and can be rerun.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import SameRepositoryError
from cw_snapshot.storage.format.commit import Commit, NodeManifest
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.read.sequential import ReadAheadLimits, SequentialReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.safe_commit import add_commit_safely
from cw_snapshot.storage.write.stats import WriteStats
from cw_snapshot.storage.write.writer import TreeWriter

_LANE = "copy"
"""The label (`lane`) under which a snapshot's copy stores all its files and process memories. Data with the
same label shares packs. They are copied one after the other, so they do not get interleaved in those packs.
"""

OpenWriter = Callable[[ChunkBroker], TreeWriter]
"""A function that creates a `TreeWriter` for the repository to which a snapshot is copied."""


class SnapshotCopier:
    """Copies snapshots from one repository to another.

    :param open_writer: creates the writer of one tree into `target`.
    :param threads: threads that read and decompress; the writer has its own.
    :param worker_init: called first in each reading thread.
    :raises SameRepositoryError: `source` and `target` are the same repository.
    """

    def __init__(
        self,
        source: Repository,
        target: Repository,
        open_writer: OpenWriter,
        *,
        threads: int,
        worker_init: Callable[[], None] | None = None,
        limits: ReadAheadLimits | None = None,
    ) -> None:
        if source.config.repository_id == target.config.repository_id:
            raise SameRepositoryError(source=source.backend.location, target=target.backend.location)
        self._source = source
        self._target = target
        self._open_writer = open_writer
        self._threads = threads
        self._worker_init = worker_init
        self._limits = limits
        self._index: ChunkIndex | None = None

    def has(self, commit: Commit) -> bool:
        """Return whether the target repository already has this snapshot."""
        return self._target.backend.head(commit.ref.name) is not None

    def copy(self, commit: Commit) -> WriteStats:
        """Copy one snapshot. Once this returns, it exists in the target repository.

        :raises IntegrityError: the snapshot, or the index of either repository, is damaged.
        """
        if self._index is None or trash.boot_clock() - self._index.loaded > trash.trusted_seconds():
            self._index = self._source.load_index()  # a prune may have moved chunks
        there = self._target.load_index()
        broker = LocalBroker(there)
        nodes, indexes, stats = [], [], WriteStats()
        for node in commit.nodes:
            reader = TreeReader(self._source, node.ref, index=self._index)
            with self._open_writer(broker) as writer, self._open_sequential(reader) as ahead:
                for stream, pages in ahead.sources():
                    writer.add_stream(stream.name, pages, _LANE, stream.size)
                made = writer.finish(reader.metadata)
            nodes.append(NodeManifest(node=node.node, digest=made.digest, size=made.size))
            indexes += [made.index] if made.index else []
            stats = stats.plus(writer.stats)
        # False means that a concurrent copy finished first. Both are complete.
        copied = replace(commit, nodes=tuple(nodes), indexes=tuple(indexes))
        add_commit_safely(self._target, copied, index=there)
        return stats

    def _open_sequential(self, reader: TreeReader) -> SequentialReader:
        return SequentialReader(
            self._source, reader, threads=self._threads, worker_init=self._worker_init, limits=self._limits
        )
