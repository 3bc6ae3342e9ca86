"""Takes that rely on packs which a prune marks: each has all that it needs, or no commit."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import PrunedMeanwhileError
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.safe_commit import NodeChecks, add_commit_safely, commit_safely
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    MEMORY,
    SMALL_SIZES,
    Clock,
    FaultyBackend,
    MemoryBackend,
    PieceSource,
    manifest_of,
    over,
    pages_of,
    pour,
    random_pages,
    run_prune,
    sound,
    store,
    take,
)

pytestmark = pytest.mark.usefixtures("clock")


def begin(repository: Repository) -> tuple[NodeChecks, ChunkIndex]:
    """Return the checks of a take that begins now and will find all its packs, and what it relies on."""
    return NodeChecks(packs_exist=True), repository.load_index()


def test_a_running_take_keeps_its_packs(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    """Its packs are in no final index and in no snapshot yet, for hours."""
    stream = [(0, random_pages(200, 1))]
    checks, index = begin(repository)
    with TreeWriter(repository, LocalBroker(index), threads=1, memory=MEMORY, sizes=SMALL_SIZES) as writer:
        writer.add_stream("mem", PieceSource(stream), "mem")
        clock.sleep(20 * HOUR)
        assert run_prune(repository).marked == 0
        ref = writer.finish({})
    nodes = [NodeManifest("node", ref.digest, ref.size)]
    commit = commit_safely(repository, relied_on=checks, nodes=nodes, job="job", incarnation=0)
    for _ in range(3):
        clock.sleep(DAY)
        run_prune(repository)
    assert sound(repository)
    assert pour(repository, manifest_of(commit))["mem"].pages == pages_of(stream)


@pytest.mark.parametrize("late", [False, True])
def test_a_take_that_relies_on_what_is_marked_meanwhile(
    repository: Repository, backend: MemoryBackend, clock: Clock, late: bool
) -> None:
    stream = {"mem": [(0, random_pages(200, 1))]}
    old = take(repository, stream)
    clock.sleep(2 * HOUR)
    checks, index = begin(repository)
    repository.delete_snapshot(old.ref)
    assert run_prune(repository).marked == 4
    ref = store(repository, stream, broker=LocalBroker(index))
    assert ref.index is None, "all chunks were known"
    clock.sleep(DAY - HOUR / 2 if late else 0)
    nodes = [NodeManifest("node", ref.digest, ref.size)]
    if late:
        with pytest.raises(PrunedMeanwhileError, match="or is about to"):
            commit_safely(repository, relied_on=checks, nodes=nodes, job="job", incarnation=0)
        assert repository.list_snapshots() == []
        return
    commit_safely(repository, relied_on=checks, nodes=nodes, job="job", incarnation=0)
    clock.sleep(DAY)
    done = run_prune(repository)
    assert (done.deleted, done.copied_bytes > 0) == (0, True), "they are due, but needed again"
    assert sound(repository)
    assert run_prune(repository).deleted == 4
    assert sound(repository)


@pytest.mark.parametrize("known", [True, False], ids=["relied on", "just stored"])
def test_a_prune_that_was_not_alone(repository: Repository, known: bool) -> None:
    """It was told so, and frees at once what a take needs: better no snapshot than half a one."""
    stream = {"mem": [(0, random_pages(200, 1))]}
    if known:
        old = take(repository, stream)
    checks, index = begin(repository)
    if known:
        repository.delete_snapshot(old.ref)
    ref = store(repository, stream, broker=LocalBroker(index))
    for _ in range(2):
        run_prune(repository, alone=True, grace=timedelta())
    nodes, own = [NodeManifest("node", ref.digest, ref.size)], [ref.index] if ref.index else []
    with pytest.raises(PrunedMeanwhileError):
        commit_safely(repository, relied_on=checks, nodes=nodes, indexes=own, job="job", incarnation=0)
    assert repository.list_snapshots() == []


def test_the_next_take_does_not_rely_on_what_is_marked(repository: Repository, clock: Clock) -> None:
    stream = {"mem": [(0, random_pages(60, 1))]}
    old = take(repository, stream)
    clock.sleep(2 * HOUR)
    assert store(repository, stream).index is None
    repository.delete_snapshot(old.ref)
    run_prune(repository)
    assert store(repository, stream).index is not None


def test_a_copy_that_is_late(repository: Repository, clock: Clock) -> None:
    stream = {"mem": [(0, random_pages(60, 1))]}
    old = take(repository, stream)
    clock.sleep(2 * HOUR)
    checks, index = begin(repository)
    repository.delete_snapshot(old.ref)
    run_prune(repository)
    ref = store(repository, stream, broker=LocalBroker(index))
    copy = replace(old, nodes=(NodeManifest("node", ref.digest, ref.size),))
    clock.sleep(DAY)
    with pytest.raises(PrunedMeanwhileError):
        add_commit_safely(repository, copy, relied_on=checks)
    assert repository.list_snapshots() == []
    checks, index = begin(repository)
    ref = store(repository, stream, broker=LocalBroker(index))
    copy = replace(old, nodes=(NodeManifest("node", ref.digest, ref.size),))
    assert add_commit_safely(repository, copy, relied_on=checks)
    assert not add_commit_safely(repository, copy, relied_on=checks)


def test_a_machine_that_slept_right_at_the_commit(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    stream = {"mem": [(0, random_pages(200, 1))]}
    old = take(repository, stream)
    clock.sleep(2 * HOUR)
    checks, index = begin(repository)
    repository.delete_snapshot(old.ref)
    run_prune(repository)
    ref = store(repository, stream, broker=LocalBroker(index))

    def sleep(verb: str, name: str) -> None:
        if verb == "put_if_absent" and name.startswith("snapshots/"):
            clock.sleep(2 * DAY)
            run_prune(repository)

    slow = over(repository, FaultyBackend(backend, before=sleep))
    nodes = [NodeManifest("node", ref.digest, ref.size)]
    with pytest.raises(PrunedMeanwhileError) as error:
        commit_safely(slow, relied_on=checks, nodes=nodes, job="job", incarnation=0)
    assert error.value.exit_code == 5
    assert repository.list_snapshots() == []
