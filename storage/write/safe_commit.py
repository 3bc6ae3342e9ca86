"""Committing a snapshot safely while prunes may be deleting chunks that it relies on.

A take reads the index once and relies on it throughout. A prune may mark some of those packs for deletion,
but deletes them only after the shortest grace period. So a commit that comes well within that period only
checks that all packs still exist, in case a clock was set forward or a prune ran with `--alone`. A later
commit checks everything again. The time is measured by a clock that counts during suspend, so a take that was
suspended counts as late (https://github.com/kopia/kopia/issues/1949).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, PrunedMeanwhileError
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.read.reader import load_manifest


def commit_safely(
    repository: Repository, *, index: ChunkIndex, nodes: Sequence[NodeManifest], **fields: Any
) -> Commit:
    """Call :meth:`Repository.commit` after checking that no prune has removed what the manifests need.

    :param index: the index that the operation's broker relied on.
    :param fields: what `Repository.commit` takes.
    :raises PrunedMeanwhileError: something that the snapshot needs is gone, or will be. There is no commit.
    """
    made: list[Commit] = []

    def create() -> SnapshotRef:
        made.append(repository.commit(nodes=nodes, **fields))
        return made[0].ref

    _create_safely(repository, index, nodes, fields.get("indexes", ()), create)
    return made[0]


def add_commit_safely(repository: Repository, commit: Commit, *, index: ChunkIndex) -> bool:
    """Commit a snapshot that already has an id (:meth:`Repository.add_commit`), after checking that no prune
    has removed what its manifests need.
    """
    made = False

    def create() -> SnapshotRef | None:
        nonlocal made
        made = repository.add_commit(commit)
        return commit.ref if made else None

    _create_safely(repository, index, commit.nodes, commit.indexes, create)
    return made


def _create_safely(
    repository: Repository,
    index: ChunkIndex,
    nodes: Sequence[NodeManifest],
    indexes: Sequence[str],
    create: Callable[[], SnapshotRef | None],
) -> None:
    """Check that the snapshot's data exists, then call `create`, which writes the commit and returns the
    snapshot if it made one. If that took so long that a prune may have deleted data, check again, and delete
    the commit if the check fails.
    """
    loaded = index.loaded
    late = trash.boot_clock() - loaded > trash.trusted_seconds()
    if late or not _packs_exist(repository, index, indexes):
        loaded = _recheck(repository, nodes)
    ref = create()
    # Everything may have been paused at exactly that moment.
    if ref is not None and trash.boot_clock() - loaded > trash.trusted_seconds():
        try:
            _recheck(repository, nodes)
        except CwError as error:
            error.evidence.append(f"{ref.job}/{ref.snapshot} was committed and is deleted again")
            repository.backend.delete(ref.name)
            raise


def _packs_exist(repository: Repository, index: ChunkIndex, indexes: Sequence[str]) -> bool:
    """Return whether all packs exist that the snapshot may rely on or that its own index objects name."""

    def packs_in(digest: str) -> list[str]:
        return [pack.digest for pack in repository.read_index(digest)]

    with ThreadPoolExecutor(REQUEST_THREADS) as pool:
        try:
            own = list(pool.map(packs_in, indexes))
        except IntegrityError:  # a prune has merged one with others, perhaps
            return False
    needed = {*index.live_packs, *chain.from_iterable(own)}
    return needed <= repository.list_packs().keys()


def _recheck(repository: Repository, nodes: Sequence[NodeManifest]) -> float:
    """Raise `PrunedMeanwhileError` unless all that the manifests need exists, and no prune can delete it
    within `trash.SHORTEST_GRACE`.

    Returns the time of the check, in seconds since boot.
    """
    begun = trash.boot_clock()
    now = trash.store_clock(repository.backend)
    soon = now + trash.SHORTEST_GRACE.total_seconds()
    entries = trash.read_trash(repository.backend, repository.cipher)
    ending = [entry for entry in entries if entry.damage or entry.deletable_at < soon]
    index = repository.load_index(trash=ending)
    for node in nodes:
        if any(node.digest in entry.manifests for entry in ending):
            raise PrunedMeanwhileError(what=f"a prune has given up the manifest of {node.node}")
        try:
            manifest = load_manifest(repository, node.ref)
        except IntegrityError as error:
            raise PrunedMeanwhileError(what=error.message.rstrip(".")) from error
        gone = int((~index.contains(manifest.chunks)).sum())
        if gone:
            raise PrunedMeanwhileError(what=f"a prune has given up {gone} chunks that {node.node} relied on")
    return begun
