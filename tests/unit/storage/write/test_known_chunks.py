"""A take deduplicates against its tree's earlier takes, without the repository's index."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import PrunedMeanwhileError, StoreFullError
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write import known_chunks
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit
from cw_snapshot.storage.write.safe_commit import NodeChecks
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    SMALL_CHUNKS,
    SMALL_SIZES,
    Clock,
    FaultyBackend,
    MemoryBackend,
    PieceSource,
    over,
    pour,
    random_pages,
    run_prune,
    take,
    writer,
)
from tests.support.storage.job_takes import StoredJob, holds, reads_index, store_job, watched

DATA, OTHER = random_pages(300, 1), random_pages(300, 2)


def test_an_unchanged_job_stores_nothing_and_reads_no_index(repository: Repository) -> None:
    trees = DATA, DATA, OTHER + DATA
    store_job(repository, *trees).commit()
    seen, requests = watched(repository)
    for _ in range(2):
        stored = store_job(seen, *trees)
        assert stored.new_bytes == 0
        assert holds(seen, stored.commit(), *trees)
    assert not reads_index(requests)


def test_replicas_are_stored_once_and_found_through_the_group(repository: Repository) -> None:
    seen, requests = watched(repository)
    stored = store_job(seen, DATA, DATA)
    assert stored.new_bytes == len(DATA) and stored.refs[1].locations is None
    assert holds(seen, repository.read_commit(stored.commit().ref), DATA, DATA)
    assert not reads_index(requests)


def test_requests_do_not_depend_on_other_jobs() -> None:
    def requests_beside(jobs: int) -> Counter[tuple[str, str]]:
        repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
        for job in range(jobs):
            store_job(repository, random_pages(70, 10 + job), job=f"other{job}").commit()
        store_job(repository, DATA).commit()
        seen, requests = watched(repository)
        assert holds(
            seen, store_job(seen, DATA + OTHER[: len(OTHER) // 6]).commit(), DATA + OTHER[: len(OTHER) // 6]
        )
        assert {name for verb, name in requests if verb == "list"} == {
            "snapshots/job/",
            "trash/",
            "hints/job/0/",
        }
        return Counter((verb, name.partition("/")[0]) for verb, name in requests)

    assert requests_beside(10) == requests_beside(1)


def test_the_commit_costs_the_same_for_ten_times_the_bytes(repository: Repository) -> None:
    seen, requests = watched(repository)
    counts = []
    for pages in (70, 700):
        stored = store_job(seen, random_pages(pages, pages), job=f"job{pages}")
        requests.clear()
        stored.commit()
        assert not [name for verb, name in requests if verb == "get_range"]
        counts.append(len(requests))
    assert counts[0] == counts[1]


def test_a_take_reuses_what_an_interrupted_one_stored(repository: Repository, backend: MemoryBackend) -> None:
    def fail(verb: str, name: str) -> None:
        if verb == "put" and name.startswith("packs/") and backend.names("hints/"):
            raise StoreFullError(store="memory", what="as ordered")

    failing = over(repository, FaultyBackend(backend, before=fail))
    with pytest.raises(StoreFullError):
        store_job(failing, DATA, sizes=replace(SMALL_SIZES, uploaders=1))
    left = backend.names("hints/")
    stored = store_job(repository, DATA)
    assert stored.new_bytes <= len(DATA) - 2 * SMALL_SIZES.pack_target
    assert holds(repository, stored.commit(), DATA)
    assert backend.only("hints/") not in left


def test_a_group_reuses_what_takes_without_a_commit_stored(repository: Repository) -> None:
    store_job(repository, DATA, DATA)
    assert store_job(repository, OTHER, DATA).new_bytes == len(OTHER)
    stored = store_job(repository, DATA, OTHER)
    assert stored.new_bytes == 0
    assert holds(repository, stored.commit(), DATA, OTHER)


@pytest.mark.parametrize("harm", ["lost", "cut", "marked"])
def test_what_can_t_be_relied_on_is_stored_again(
    repository: Repository, backend: MemoryBackend, harm: str
) -> None:
    first = store_job(repository, DATA).commit()
    name = backend.names("packs/")[0]
    digest = name.rpartition("/")[2]
    (pack,) = (pack for pack in repository.read_index(first.indexes[0]) if pack.digest == digest)
    if harm == "marked":
        trash.mark_for_deletion(backend, repository.cipher, timedelta(days=1), [digest], [])
    else:
        backend.put(name, b"cut") if harm == "cut" else backend.delete(name)
    stored = store_job(repository, DATA)
    assert stored.new_bytes == pack.entries["raw"].sum()
    backend.delete(name)
    assert holds(repository, stored.commit(), DATA) and holds(repository, first, DATA)


@pytest.mark.parametrize("harm", ["", "lost", "marked", "lost later"])
def test_a_stream_is_reused_unread_only_while_its_packs_are_safe(
    repository: Repository, backend: MemoryBackend, harm: str
) -> None:
    first = store_job(repository, DATA).commit()
    name = backend.names("packs/")[0]
    if harm == "marked":
        trash.mark_for_deletion(backend, repository.cipher, timedelta(days=1), [name.rpartition("/")[2]], [])
    elif harm == "lost":
        backend.delete(name)
    checks = NodeChecks()
    broker = KnownChunks(repository, TreeHistory("job", 0, first.nodes[0].ref), LocalBroker(ChunkIndex(())))
    with writer(repository, broker=broker) as second:
        assert not second.reuse_stream("other")
        assert second.reuse_stream("mem") == (harm in ("", "lost later"))
        second.add_stream("outdated", PieceSource([(0, OTHER)]), lane="files")
        second.drop_streams(["outdated"])
        stored = StoredJob(repository, "job", checks, [second], [second.finish({})], [[0]])
    assert "outdated" not in pour(repository, stored.refs[0])
    if harm == "lost later":
        backend.delete(name)
        stored.check_packs()
        with pytest.raises(PrunedMeanwhileError):
            stored.commit()
    elif not harm:
        stored.check_packs()
        assert holds(repository, stored.commit(), DATA)


def test_an_unreadable_mark_may_name_any_pack(repository: Repository, backend: MemoryBackend) -> None:
    store_job(repository, DATA).commit()
    backend.put("trash/" + "0" * 32, b"damaged")
    assert store_job(repository, DATA).new_bytes == len(DATA)


@pytest.mark.parametrize("prefix", ["locations/", "manifests/", "snapshots/", "hints/"])
def test_one_damaged_object_costs_nothing(
    repository: Repository, backend: MemoryBackend, prefix: str
) -> None:
    store_job(repository, DATA).commit()
    backend.flip(backend.only(prefix), 50)
    assert store_job(repository, DATA).new_bytes == 0


def test_a_snapshot_without_locations_needs_the_index_once(
    repository: Repository, backend: MemoryBackend
) -> None:
    take(repository, {"mem": [(0, DATA)]}, now=datetime(2020, 1, 1, tzinfo=UTC))
    backend.delete(backend.only("locations/"))
    seen, requests = watched(repository)
    for needs_index in (True, False):
        requests.clear()
        stored = store_job(seen, DATA)
        stored.commit()
        assert (stored.new_bytes, reads_index(requests)) == (0, needs_index)


def test_an_index_that_costs_more_than_it_saves_is_not_read(
    repository: Repository, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_chunks, "_SMALL_INDEX", 0)
    take(repository, {"mem": [(0, DATA)]})
    backend.delete(backend.only("locations/"))
    backend.put("index/" + "0" * 64, DATA)
    seen, requests = watched(repository)
    assert store_job(seen, DATA).new_bytes == len(DATA)
    assert not [name for verb, name in requests if verb == "get_range" and name.startswith("index/")]


def test_the_previous_snapshot_is_the_latest_or_the_preferred(repository: Repository) -> None:
    assert previous_commit(repository, "job") is None
    old, new = (store_job(repository, DATA).commit(now=datetime(2020, 1, day, tzinfo=UTC)) for day in (1, 2))
    assert previous_commit(repository, "job") == previous_commit(repository, "job", "deleted") == new
    assert previous_commit(repository, "job", old.snapshot) == old


@pytest.mark.parametrize("checked", ["before the prune", "after the prune"])
@pytest.mark.parametrize("prune", ["alone", "slow take", "store's clock jumps"])
def test_no_commit_after_a_prune_has_deleted_what_the_take_reused(
    repository: Repository, clock: Clock, monkeypatch: pytest.MonkeyPatch, prune: str, checked: str
) -> None:
    first = store_job(repository, DATA).commit()
    clock.sleep(2 * HOUR)
    if prune != "slow take":
        monkeypatch.setattr(trash, "boot_clock", lambda: 0.0)
    stored = store_job(repository, DATA)
    repository.delete_snapshot(first.ref)
    if prune == "alone":
        run_prune(repository, alone=True, grace=timedelta())
    else:
        run_prune(repository)
        clock.sleep(DAY + HOUR)
        run_prune(repository)
    if checked == "after the prune":
        stored.check_packs()
    with pytest.raises(PrunedMeanwhileError):
        stored.commit()
    assert not repository.list_snapshots()


def test_no_commit_after_a_stored_pack_was_lost(repository: Repository, backend: MemoryBackend) -> None:
    stored = store_job(repository, DATA)
    backend.delete(backend.names("packs/")[0])
    stored.check_packs()
    with pytest.raises(PrunedMeanwhileError):
        stored.commit()


@pytest.mark.parametrize("marked", [False, True])
def test_the_nodes_of_a_slow_take_spare_the_coordinator_its_search_unless_a_pack_is_marked(
    repository: Repository, clock: Clock, marked: bool
) -> None:
    seen, requests = watched(repository)
    stored = store_job(seen, DATA, OTHER)
    clock.sleep(2 * HOUR)
    if marked:
        last = max(stored.writers[1].needed_packs).rpartition("/")[2]
        trash.mark_for_deletion(repository.backend, repository.cipher, timedelta(days=1), [last], [])
    stored.check_packs()
    requests.clear()
    assert holds(repository, stored.commit(), DATA, OTHER)
    assert any(name.startswith(("packs/", "locations/")) for _, name in requests) == marked


def test_a_slow_take_commits_without_the_index_while_its_marked_packs_stay(
    repository: Repository, clock: Clock
) -> None:
    first = store_job(repository, DATA, DATA).commit()
    clock.sleep(2 * HOUR)
    seen, requests = watched(repository)
    stored = store_job(seen, DATA, DATA)
    repository.delete_snapshot(first.ref)
    assert run_prune(repository).marked
    clock.sleep(2 * HOUR)
    commit = stored.commit()
    assert not reads_index(requests)
    for _ in range(2):
        clock.sleep(2 * DAY)
        run_prune(repository)
    assert holds(repository, commit, DATA, DATA)
