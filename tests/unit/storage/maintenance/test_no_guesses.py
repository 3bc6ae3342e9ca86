"""Nothing is deleted because a read has failed, or because of a note that does not hold."""

from __future__ import annotations

import itertools
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

import pytest

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention_candidates import snapshots_of
from cw_snapshot.storage.errors import ObjectUnreadableError, PrunedMeanwhileError, PruneRefusedError
from cw_snapshot.storage.maintenance.large.prune_by_folder import prune_folders
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.write.known_chunks import TreeHistory
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    SMALL_CHUNKS,
    FaultyBackend,
    MemoryBackend,
    over,
    random_pages,
    run_prune,
)
from tests.support.storage.job_takes import as_older_release, holds, store_job, watched

A, B = (random_pages(8, seed) for seed in range(2))
FOLDER = TreeHistory("job").folder
AT_ONCE = {"alone": True, "grace": timedelta()}


@pytest.fixture
def large(backend, clock) -> Repository:
    return Repository.init(backend, chunker=SMALL_CHUNKS, large=True)


def failing(repository, fails) -> Repository:
    def read(verb, name):
        if verb == "get_range" and fails(name):
            raise ObjectUnreadableError(name=name, store="test", what="Input/output error")

    return over(repository, FaultyBackend(repository.backend, before=read))


@pytest.mark.parametrize("burst", [1, 2, 4])
@pytest.mark.parametrize("indexed_in_folder", [True, False])
def test_no_burst_of_failed_reads_loses_a_tree_without_folders(
    large, backend, burst, indexed_in_folder
) -> None:
    stored = store_job(large if indexed_in_folder else as_older_release(large), A)
    stored.refs = [replace(stored.refs[0], folders=None)]
    commit = stored.commit()
    for first in itertools.count():
        copy = over(large, MemoryBackend())
        for name in set(backend.names("")) - set(backend.names(layout.LOCATIONS)):
            copy.backend.put(name, backend.get_range(name))
        reads = itertools.count(-first)
        with suppress(CwError):
            run_prune(failing(copy, lambda _, reads=reads: 0 <= next(reads) < burst), **AT_ONCE)
        assert holds(copy, commit, A), first
        if next(reads) <= 0:
            break
    assert first > 5


def test_an_unreadable_object_is_not_deleted_as_damaged(repository, backend, clock) -> None:
    repository.delete_snapshot(store_job(repository, A).commit().ref)
    clock.sleep(DAY + 1)
    run_prune(repository)
    before = backend.names("")
    with pytest.raises(PruneRefusedError):
        run_prune(failing(repository, lambda name: name.startswith(layout.TRASH)))
    assert rebuild_index(failing(repository, lambda _: True)).problems
    assert backend.names("") == before


@pytest.mark.parametrize("prefix", [layout.TRASH, layout.INDEXES, layout.PACKS])
def test_a_lasting_failure_of_unneeded_objects_has_a_way_out(large, backend, clock, prefix) -> None:
    large.delete_snapshot(store_job(large, A).commit().ref)
    clock.sleep(DAY + 1)
    run_prune(large)
    for name in backend.names(f"index/{FOLDER}/") if prefix == layout.PACKS else ():
        backend.delete(name)
    broken = {name for name in backend.names(prefix) if layout.folder_in(name)}
    disk = failing(large, broken.__contains__)
    commit = store_job(disk, B).commit()
    rebuild_index(disk)
    if prefix == layout.INDEXES:  # the same packs give the same object, which was written anew
        broken.clear()
    assert not run_prune(disk, **AT_ONCE).problems
    assert holds(disk, commit, B) and not broken & set(backend.names(""))


def test_an_unreadable_snapshot_is_neither_absent_nor_damaged(repository) -> None:
    commit = store_job(repository, A).commit()
    with pytest.raises(ObjectUnreadableError):
        snapshots_of(failing(repository, lambda _: True), "job")
    with pytest.raises(ObjectUnreadableError):
        holds(failing(repository, lambda name: not name.startswith(layout.MANIFESTS)), commit, A)
    newer = store_job(repository, B).commit()
    assert [
        snapshot.ref for snapshot in snapshots_of(failing(repository, commit.ref.name.__eq__), "job")
    ] == [newer.ref]


def test_no_take_commits_that_ends_between_the_catalog_and_the_folders(large) -> None:
    store_job(large, B).commit()
    takes = []

    def take_first(options):
        takes.append(store_job(large, A))
        return prune_folders(large, options, None, print)

    prune(large, PruneOptions(**AT_ONCE), prune_elsewhere=take_first)
    with pytest.raises(PrunedMeanwhileError):
        takes[0].commit()


def test_no_take_commits_over_a_folders_hurried_prune(large, backend, clock) -> None:
    waiting = store_job(large, A)
    run_prune(large, folders=(FOLDER,), **AT_ONCE)
    with pytest.raises(PrunedMeanwhileError):
        waiting.commit()
    assert holds(large, store_job(large, A).commit(), A)
    clock.sleep(DAY + 1)
    run_prune(large)
    assert not backend.names("trash/hurried/")


def test_a_folders_prune_reads_no_other_jobs_commit(large, backend) -> None:
    own = store_job(large, A).commit()
    store_job(large, B, job="other").commit()
    for _ in range(2):  # with the takes' notes, and with those that a prune writes
        seen, requests = watched(large)
        run_prune(seen, folders=(FOLDER,))
        assert {name for verb, name in requests if verb != "list" and "snapshots/" in name} == {own.ref.name}
        for name in backend.names(layout.FOLDER_NOTES):
            backend.delete(name)
        run_prune(large)
    large.delete_snapshot(own.ref)
    run_prune(large)
    assert len(backend.names(layout.FOLDER_NOTES)) == 1


@pytest.mark.parametrize("wrong", ["forged", "of an earlier commit"])
def test_a_wrong_note_hides_no_data(large, backend, clock, wrong) -> None:
    commit = store_job(large, A).commit()
    (note,) = backend.names(layout.FOLDER_NOTES)
    backend.delete(note)
    if wrong == "forged":
        backend.put(note.replace(note.split(".")[1], "0" * 64), b"")
    else:
        large.delete_snapshot(commit.ref)
        large.add_commit(replace(commit, nodes=(replace(commit.nodes[0], folders=frozenset(["00"])),)))
        large.delete_snapshot(commit.ref)
        clock.sleep(HOUR)
        as_older_release(large).add_commit(commit)
    run_prune(large, folders=(FOLDER,), **AT_ONCE)
    assert holds(large, commit, A)
