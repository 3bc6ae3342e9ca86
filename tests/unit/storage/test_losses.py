"""Which snapshots count as lost: all that can't be restored, and none that can."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.packs import HEADER_SIZE
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from tests.support.storage.doubles import (
    SMALL_CHUNKS,
    MemoryBackend,
    manifest_of,
    pages_of,
    pour,
    random_pages,
    store,
    take,
)

CONTENT = {"mem": [(0, random_pages(60, 1))]}


def lost_of_all(repository: Repository, made: Commit) -> set[SnapshotRef]:
    return set(verify_repository(repository, threads=2, share=1.0).lost)


def lost_of_one(repository: Repository, made: Commit) -> set[SnapshotRef]:
    return {made.ref} if verify_snapshot(repository, made.ref, threads=2).lost else set()


Verify = Callable[[Repository, Commit], set[SnapshotRef]]
by_both = pytest.mark.parametrize("lost", [lost_of_all, lost_of_one])


@by_both
def test_a_chunk_that_is_whole_elsewhere(
    repository: Repository, backend: MemoryBackend, lost: Verify
) -> None:
    """Two jobs that were taken at once have each stored what they have in common."""
    brokers = [LocalBroker(repository.load_index()) for _ in range(2)]
    refs = [store(repository, CONTENT, broker=broker) for broker in brokers]
    nodes = [NodeManifest("n", refs[0].digest, refs[0].size)]
    indexes = [ref.index for ref in refs if ref.index]
    made = repository.commit(job="a", incarnation=0, nodes=nodes, indexes=indexes)
    index = repository.load_index()
    rows = index.find(TreeReader(repository, refs[0]).chunks)
    read_first = pack_name(index.packs[int(index.locations(rows).pack[0])])
    backend.flip(read_first, HEADER_SIZE)
    assert not verify_snapshot(repository, made.ref, threads=2).ok, "it is told all the same"
    assert lost(repository, made) == set()
    assert pour(repository, refs[0])["mem"].pages == pages_of(CONTENT["mem"])
    for name in set(backend.names("packs/")) - {read_first}:
        backend.flip(name, HEADER_SIZE)
    assert lost(repository, made) == {made.ref}
    with pytest.raises(IntegrityError):
        pour(repository, refs[0])


@by_both
@pytest.mark.parametrize("at", [0, 9, -60, -1])
def test_what_a_restore_does_not_read(
    repository: Repository, backend: MemoryBackend, lost: Verify, at: int
) -> None:
    """The header and the footer of a pack."""
    made = take(repository, CONTENT)
    name = backend.names("packs/")[0]
    backend.flip(name, at % len(backend.objects[name]))
    assert not verify_snapshot(repository, made.ref, threads=2).ok
    assert lost(repository, made) == set()
    pour(repository, manifest_of(made))


@by_both
def test_the_config_of_another_repository(
    repository: Repository, backend: MemoryBackend, lost: Verify
) -> None:
    """Somebody ran `repo init` where it was lost, and puts back the right one later."""
    made = take(repository, CONTENT)
    other = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    assert lost(Repository(backend, other.config), made) == set()


@by_both
@pytest.mark.parametrize("packs_are_there", [True, False])
def test_an_index_that_is_gone(
    repository: Repository, backend: MemoryBackend, lost: Verify, packs_are_there: bool
) -> None:
    """A new one gives back what the packs still hold."""
    take(repository, {"mem": [(0, random_pages(60, 7))]}, job="other")
    made = take(repository, CONTENT)
    if not packs_are_there:
        for pack in repository.read_index(made.indexes[0]):
            backend.delete(pack_name(pack.digest))
    backend.delete(f"index/{made.indexes[0]}")
    assert lost(repository, made) == (set() if packs_are_there else {made.ref})
