"""Committing a snapshot safely while prunes may be deleting chunks that it reuses.

A take learns at its start which chunks the repository has, and does not store those. A prune may meanwhile
mark their packs for deletion, but then waits at least an hour (`trash.SHORTEST_GRACE`) before it deletes
them. There are two checks:

- The *quick check* (`_seems_intact`) suffices well within that hour. It asks only whether the packs and
  manifests still exist, in case a clock was set forward or a prune ran with `--alone`, which does not wait.
  The nodes check the packs, and the coordinator the manifests.
- The *full check* (`_recheck`) looks for every chunk, tree by tree. It runs if the take is late, or if the
  quick check fails.

The hour counts from when the take read the marks (the *trash*). It begins anew when all nodes find at their
end that none of their packs is marked.

This process may also be stopped between its check and its commit. If that lasted too long, the full check
runs after the commit, and a failure deletes the commit again.

The time is measured by a clock that counts while the machine is suspended, so a suspend can't hide a delay
(https://github.com/kopia/kopia/issues/1949).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.locations import ChunkSearch, object_sizes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, PrunedMeanwhileError
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.read.reader import load_manifest


@dataclass
class NodeChecks:
    """What the coordinator knows of a take in which each node deduplicates by itself (`KnownChunks`). Create
    it before any node begins.
    """

    loaded: float = field(default_factory=lambda: trash.boot_clock())  # tests replace it
    """A time before any node last read the marks for deletion, in seconds since boot."""
    packs_exist: bool = False
    """Whether every node has found all its packs at its end (`TreeWriter.packs_exist`)."""

    def note_unmarked(self, seconds: Iterable[float]) -> None:
        """Move `loaded` forward. Call it at most once.

        :param seconds: for each node, how long after its start it still found none of its packs marked, or 0
            (`TreeWriter.unmarked_after`).
        """
        self.loaded += min(seconds)


def commit_safely(
    repository: Repository, *, relied_on: NodeChecks, nodes: Sequence[NodeManifest], **fields: Any
) -> Commit:
    """Commit a snapshot (:meth:`Repository.commit`) after checking that no prune has removed what its
    manifests need.

    :param fields: the other arguments of `Repository.commit`.
    :raises PrunedMeanwhileError: something that the snapshot needs is gone, or will be. There is no commit.
    """
    commits: list[Commit] = []

    def create() -> SnapshotRef:
        commits.append(repository.commit(nodes=nodes, **fields))
        return commits[0].ref

    _create_safely(repository, relied_on, nodes, create)
    return commits[0]


def add_commit_safely(repository: Repository, commit: Commit, *, relied_on: NodeChecks) -> bool:
    """Commit a snapshot that already has an id (:meth:`Repository.add_commit`), after checking that no prune
    has removed what its manifests need.
    """
    was_created = False

    def create() -> SnapshotRef | None:
        nonlocal was_created
        was_created = repository.add_commit(commit)
        return commit.ref if was_created else None

    # A training frees its expired checkpoints and weights without the hour's wait. If it is restored from a
    # snapshot, it may repeat a commit whose data its earlier incarnation has already freed.
    may_be_freed = kind_of(commit) is not EntryKind.SNAPSHOT
    _create_safely(repository, relied_on, commit.nodes, create, may_be_freed=may_be_freed)
    return was_created


def _create_safely(
    repository: Repository,
    relied_on: NodeChecks,
    nodes: Sequence[NodeManifest],
    create: Callable[[], SnapshotRef | None],
    *,
    may_be_freed: bool = False,
) -> None:
    """Check that the snapshot's data exists, then call `create`, which writes the commit and returns the
    snapshot if it made one. If that took so long that a prune may have deleted data, check again, and delete
    the commit if the check fails.

    :param may_be_freed: the data may be deleted without the hour's wait. Even a short delay can then be too
        long, so the quick check is repeated after the commit.
    """
    trash_read_at = relied_on.loaded
    watch = trash.Stopwatch()
    late = trash.boot_clock() - trash_read_at > trash.trusted_seconds()
    if late or not _seems_intact(repository, relied_on, nodes):
        trash_read_at = _recheck(repository, nodes)

    ref = create()
    # This process may have been stopped just before the commit, or taken and restored much later. Only
    # `watch` notices a restore, since it also reads the wall clock.
    was_paused = watch.late or trash.boot_clock() - trash_read_at > trash.trusted_seconds()
    if ref is None:  # the commit is somebody else's, and not ours to delete
        return
    must_recheck = was_paused
    if may_be_freed and not was_paused:
        must_recheck = not _seems_intact(repository, relied_on, nodes)
    if must_recheck:
        try:
            _recheck(repository, nodes)
        except CwError as error:
            error.evidence.append(f"{ref.job}/{ref.snapshot} was committed, but has been deleted again")
            repository.backend.delete(ref.name)
            raise


def _seems_intact(repository: Repository, relied_on: NodeChecks, nodes: Sequence[NodeManifest]) -> bool:
    """Return whether there is no sign that something has been deleted before its time."""
    if not relied_on.packs_exist:
        return False
    # A prune that has deleted packs since a node looked has also marked or deleted the node's manifest.
    # The exception is the prune of one folder of a large repository, which touches no manifest. If it skips
    # the wait, it leaves a note, which `was_hurried` finds.
    digests = {node.digest for node in nodes}
    marked = trash.MarkedPacks(repository.backend, repository.cipher)
    if any(map(marked.has_manifest, digests)) or marked.was_hurried():
        return False
    return None not in object_sizes(repository.backend, [layout.manifest_name(digest) for digest in digests])


def _recheck(repository: Repository, nodes: Sequence[NodeManifest]) -> float:
    """Check that the manifests of `nodes` and all their chunks exist, and that no prune can delete them
    within the next hour (`trash.SHORTEST_GRACE`). Otherwise raise `PrunedMeanwhileError`.

    Returns when the check began, in seconds since boot.
    """
    started_at = trash.boot_clock()
    now = trash.store_clock(repository.backend)
    soon = now + trash.SHORTEST_GRACE.total_seconds()
    expiring = trash.MarkedPacks(
        repository.backend, repository.cipher, lambda entry: bool(entry.damage) or entry.deletable_at < soon
    )
    expiring.require_marks_of_manifests()
    for node in nodes:
        if expiring.has_manifest(node.digest):
            raise PrunedMeanwhileError(
                what=f"a prune has deleted the manifest of {node.node}, or is about to"
            )
        try:
            manifest = load_manifest(repository, node.ref)
        except IntegrityError as error:
            raise PrunedMeanwhileError(what=error.message.rstrip(".")) from error
        # In a large repository, only copies in the folders that the tree names count. The prunes of other
        # folders don't know of this tree.
        search = ChunkSearch(repository.in_folders(node.folders), manifest, expiring)
        search.in_locations(node.ref)
        search.in_index()
        missing_count = len(search.missing)
        if missing_count:
            raise PrunedMeanwhileError(
                what=f"a prune has deleted {missing_count} chunks that {node.node} relied on, or is about to"
            )
    return started_at
