"""Copying a snapshot into another repository, which has its own chunking parameters and keys.

The snapshot's files and process memories are read back in address order and stored again, as in a take;
chunks that the job's previous snapshot there has are not stored twice. The commit comes last and keeps the
snapshot's id: an interrupted copy leaves no partial snapshot and can be rerun.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import SameRepositoryError
from cw_snapshot.storage.format.commit import Commit, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.read.sequential import ReadAheadLimits, SequentialReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, add_commit_safely
from cw_snapshot.storage.write.stats import WriteStats
from cw_snapshot.storage.write.writer import TreeWriter

_LANE = "copy"
"""The label (`lane`) under which a snapshot's copy stores all its files and process memories. Data with the
same label shares packs. They are copied one after the other, so they do not get interleaved in those packs.
"""
_GROUP_SIZE = 8
"""How many trees share their chunks in the copy of a snapshot that records no groups."""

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

    def has(self, commit: Commit) -> bool:
        """Return whether the target repository already has this snapshot."""
        return self._target.backend.head(commit.ref.name) is not None

    def copy(self, commit: Commit) -> WriteStats:
        """Copy one snapshot. Once this returns, it exists in the target repository.

        :raises IntegrityError: the snapshot is damaged.
        """
        checks, stats = NodeChecks(packs_exist=True), WriteStats()
        before = previous_commit(self._target, commit.job)
        groups = _groups_of(commit)
        made: dict[int, ManifestRef] = {}
        for group in groups:
            claimed = LocalBroker(ChunkIndex(()))
            for tree in group:
                history = TreeHistory(commit.job, tree, tree_of(before, tree), group)
                broker = KnownChunks(self._target, history, claimed)
                reader = TreeReader(self._source, commit.nodes[tree].ref)
                with self._open_writer(broker) as writer, self._open_sequential(reader) as ahead:
                    for stream, pages in ahead.sources():
                        writer.add_stream(stream.name, pages, _LANE, stream.size)
                    made[tree] = writer.finish(reader.metadata)
                checks.packs_exist &= writer.packs_exist()
                stats = stats.plus(writer.stats)
        refs = [made[tree] for tree in sorted(made)]
        nodes = node_manifests([node.node for node in commit.nodes], refs, groups)
        copied = replace(commit, nodes=nodes, indexes=tuple(ref.index for ref in refs if ref.index))
        # False means that a concurrent copy finished first. Both are complete.
        add_commit_safely(self._target, copied, relied_on=checks)
        return stats

    def _open_sequential(self, reader: TreeReader) -> SequentialReader:
        return SequentialReader(
            self._source, reader, threads=self._threads, worker_init=self._worker_init, limits=self._limits
        )


def _groups_of(commit: Commit) -> list[list[int]]:
    """Return the numbers of the trees that share their chunks in the copy: as in the take, if known."""
    groups: dict[object, list[int]] = {}
    for tree, node in enumerate(commit.nodes):
        groups.setdefault(node.peers or tree // _GROUP_SIZE, []).append(tree)
    return list(groups.values())
