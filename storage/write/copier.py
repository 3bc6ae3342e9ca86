"""Copying a snapshot into another repository, which has its own chunking parameters and keys.

The snapshot's files and process memories are read back in address order and stored again, as in a take;
chunks that the job's previous snapshot there has are not stored twice. The commit comes last and keeps the
snapshot's id: an interrupted copy leaves no partial snapshot and can be rerun.

A copy is pinned, or marked as bad, if its original is.

Checkpoints and versions of weights are copied in the same way; an *entry* is any of the three kinds. But
successive versions of weights name some of the same trees, and so do their copies. Such a *shared* tree is
copied once. Its *holder* is an entry of the target that names the copy, and so keeps prunes from freeing it.

The other trees are copied in *groups*, within which a common chunk is stored only once.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from cw_snapshot.storage.backends.layout import mark_name
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.pins import pin_name
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, SameRepositoryError, SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef, node_manifests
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
        self._copies: dict[str, tuple[ManifestRef, SnapshotRef]] = {}
        """By the digest of a tree of weights in the source: its copy in the target, and the copy's holder."""

    def has(self, commit: Commit) -> bool:
        """Return whether the target repository already has this snapshot."""
        return self._target.backend.head(commit.ref.name) is not None

    def copy(self, commit: Commit) -> WriteStats:
        """Copy one snapshot. Once this returns, it exists in the target repository.

        :raises IntegrityError: the snapshot is damaged.
        """
        # `packs_exist` becomes False at any sign that data was deleted during the copy. `add_commit_safely`
        # then looks for every chunk before it commits.
        checks = NodeChecks(packs_exist=True)
        stats = WriteStats()
        previous = previous_commit(self._target, commit.job)
        shared = self._shared_trees(commit, previous)
        # Only trees of weights are shared, and each of those is a group by itself.
        groups = [group for group in _groups_of(commit) if group[0] not in shared]
        manifest_by_tree = {tree: copy for tree, (copy, _) in shared.items()}
        is_snapshot = kind_of(commit) is EntryKind.SNAPSHOT

        for number, group in enumerate(groups):
            group_broker = LocalBroker(ChunkIndex(()))
            for tree in group:
                history = TreeHistory(
                    commit.job, tree, tree_of(previous, tree), group, number if is_snapshot else None
                )
                # The writer skips the chunks that the tree's previous snapshot has, or that the group has
                # stored.
                broker = KnownChunks(self._target, history, group_broker)
                manifest_by_tree[tree], writer = self._copy_tree(commit.nodes[tree].ref, broker)
                # A training deletes packs of its own entries right after marking them (`free_at_once.py`).
                if not is_snapshot:
                    checks.packs_exist &= writer.packs_unmarked()
                checks.packs_exist &= writer.packs_exist()
                stats = stats.plus(writer.stats)

        refs = [manifest_by_tree[tree] for tree in sorted(manifest_by_tree)]
        nodes = node_manifests([node.node for node in commit.nodes], refs, groups)
        new_commit = replace(commit, nodes=nodes, indexes=tuple(ref.index for ref in refs if ref.index))
        # No prune frees a shared tree while an entry names it.
        checks.packs_exist &= all(map(self._is_sound, {holder for _, holder in shared.values()}))
        # Before the commit, so that no retention meets the copy without its pin.
        self._copy_pin_and_mark(commit.ref)
        # False means that a concurrent copy finished first. Both are complete.
        if add_commit_safely(self._target, new_commit, relied_on=checks):
            self._note_copy(commit, new_commit)
        # Once more, since a prune deletes the pins and marks that have no commit.
        self._copy_pin_and_mark(commit.ref)
        return stats

    def _copy_tree(self, original: ManifestRef, broker: ChunkBroker) -> tuple[ManifestRef, TreeWriter]:
        """Store a tree in the target. Return the copy, and its finished writer."""
        reader = TreeReader(self._source, original)
        with self._open_writer(broker) as writer, self._open_sequential(reader) as sequential:
            for stream, pages in sequential.sources():
                writer.add_stream(stream.name, pages, _LANE, stream.size)
            return writer.finish(reader.metadata), writer

    def _copy_pin_and_mark(self, ref: SnapshotRef) -> None:
        for name in (pin_name(ref), mark_name(ref.job, ref.snapshot)):
            if self._source.backend.head(name) is not None and self._target.backend.head(name) is None:
                self._target.backend.put(name, b"")

    def _shared_trees(
        self, commit: Commit, previous: Commit | None
    ) -> dict[int, tuple[ManifestRef, SnapshotRef]]:
        """Return by number the trees of `commit` that the target has already, as `_copies` holds them.

        :param previous: the target's last entry of that name, which an earlier run may have copied.
        """
        if kind_of(commit) is not EntryKind.WEIGHTS:
            return {}
        if not commit.nodes:
            return {}
        if previous is not None and commit.nodes[0].digest not in self._copies:
            with suppress(IntegrityError, SnapshotNotFoundError):
                self._note_copy(self._source.read_commit(previous.ref), previous)

        copies = {
            tree: self._copies[node.digest]
            for tree, node in enumerate(commit.nodes)
            if node.digest in self._copies
        }
        # A copy counts only while the entry that holds it exists, and is not marked as bad.
        holders = {holder for _, holder in copies.values()}
        sound_holders = {holder for holder in holders if self._is_sound(holder)}
        return {
            tree: (manifest, holder) for tree, (manifest, holder) in copies.items() if holder in sound_holders
        }

    def _note_copy(self, original: Commit, copy: Commit) -> None:
        """Remember the trees of a copied version of weights, so that later versions can share them."""
        names = [node.node for node in original.nodes]
        if kind_of(original) is EntryKind.WEIGHTS and names == [node.node for node in copy.nodes]:
            for original_tree, copied_tree in zip(original.nodes, copy.nodes, strict=True):
                self._copies[original_tree.digest] = copied_tree.ref, copy.ref

    def _is_sound(self, ref: SnapshotRef) -> bool:
        """Return whether the target has this entry, and has not marked it as bad."""
        head = self._target.backend.head
        return head(ref.name) is not None and head(mark_name(ref.job, ref.snapshot)) is None

    def _open_sequential(self, reader: TreeReader) -> SequentialReader:
        return SequentialReader(
            self._source, reader, threads=self._threads, worker_init=self._worker_init, limits=self._limits
        )


def _groups_of(commit: Commit) -> list[list[int]]:
    """Return the numbers of the trees that share their chunks in the copy: as in the take, if known."""
    # A tree of a checkpoint or of weights is read without the others. In weights it may also outlive them.
    if kind_of(commit) is not EntryKind.SNAPSHOT:
        return [[tree] for tree in range(len(commit.nodes))]
    groups: dict[object, list[int]] = {}
    for tree, node in enumerate(commit.nodes):
        # The trees of one group of the take have equal `peers`. Trees without any are grouped by their
        # numbers.
        groups.setdefault(node.peers or tree // _GROUP_SIZE, []).append(tree)
    return list(groups.values())
