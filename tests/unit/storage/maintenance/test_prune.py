"""Prune frees what nothing needs, and only that; in a store whose clock is the test's."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import numpy as np
import pytest

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog import pins, trash
from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.errors import PruneRefusedError, StoreDeniedError
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.format.packs import HEADER_SIZE
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks
from cw_snapshot.storage.maintenance.merge_index import MAX_SMALL_INDEXES
from cw_snapshot.storage.maintenance.repack import repack
from cw_snapshot.storage.maintenance.stats import measure_repository
from cw_snapshot.storage.write.broker import LocalBroker
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    SMALL_CHUNKS,
    SMALL_SIZES,
    Clock,
    FaultyBackend,
    MemoryBackend,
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


def test_what_a_deleted_snapshot_had_alone_goes_after_two_runs(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    empty = set(backend.objects)
    first = take(repository, {"mem": [(0, random_pages(200, 1))]})
    second = take(repository, {"mem": [(0, random_pages(200, 2))]})
    kept = set(backend.names("packs/")) - {f"packs/{p[:2]}/{p}" for p in _packs(repository, first.indexes[0])}
    clock.sleep(2 * HOUR)
    assert run_prune(repository).marked == 0
    repository.delete_snapshot(first.ref)
    marked = run_prune(repository)
    assert (marked.marked, marked.deleted) == (4, 0)
    assert len(backend.names("packs/")) == 8, "nothing is deleted by the run that marks"
    clock.sleep(DAY - 1)
    assert run_prune(repository).deleted == 0
    clock.sleep(1)
    done = run_prune(repository)
    assert (done.deleted, done.marked) == (4, 0)
    assert done.deleted_bytes == marked.marked_bytes
    assert set(backend.names("packs/")) == kept
    assert sound(repository)
    assert set(repository.load_index().packs) == set(repository.list_packs()), "the index forgets them, too"

    repository.delete_snapshot(second.ref)
    for _ in range(3):  # packs first, then the manifest, which may be that of a take
        run_prune(repository)
        clock.sleep(DAY)
    run_prune(repository)
    assert set(backend.objects) == empty, "nothing at all is left"


def test_garbage_that_a_take_may_rely_on_is_told(repository: Repository, clock: Clock) -> None:
    gone = take(repository, {"mem": [(0, random_pages(200, 1))]})
    assert run_prune(repository).plan.fresh_bytes == 0
    repository.delete_snapshot(gone.ref)
    new = run_prune(repository)
    assert (new.marked, new.plan.fresh_bytes) == (0, 200 * 4096)
    clock.sleep(2 * HOUR)
    later = run_prune(repository)
    assert (later.marked > 0, later.plan.fresh_bytes) == (True, 0)


def _packs(repository: Repository, index: str) -> list[str]:
    return [pack.digest for pack in repository.read_index(index)]


def test_a_dry_run_writes_nothing(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    clock.now = datetime.now(UTC).timestamp() - 30 * DAY
    commits = [take(repository, {"mem": [(0, random_pages(100, seed))]}) for seed in range(3)]
    before = dict(backend.objects)
    told = run_prune(repository, dry_run=True, policy=RetentionPolicy(last=1))
    assert backend.objects == before
    assert told.removed == [commit.ref for commit in commits[:2]]
    clock.now = datetime.now(UTC).timestamp()
    real = run_prune(repository, policy=RetentionPolicy(last=1))
    assert (real.removed, real.marked, real.marked_bytes) == (
        told.removed,
        told.marked,
        told.marked_bytes,
    )
    assert repository.list_snapshots() == [commits[2].ref]


def test_rules_are_for_one_job_and_spare_what_is_pinned(repository: Repository) -> None:
    at = datetime(2026, 1, 1, tzinfo=UTC)
    stream = {"mem": [(0, random_pages(20))]}
    a = [take(repository, stream, job="a", now=at + timedelta(days=day)).ref for day in range(4)]
    b = [take(repository, stream, job="b", now=at + timedelta(days=day)).ref for day in range(2)]
    pins.pin(repository, a[1])
    assert run_prune(repository, policy=RetentionPolicy(last=1), job="a").removed == [a[0], a[2]]
    assert repository.list_snapshots() == [a[1], a[3], *b]


def test_alone_it_frees_everything_whatever_the_clock_has_been(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    """A machine that started with a wrong clock, and is its own store."""
    clock.sleep(400 * DAY)
    repository.delete_snapshot(take(repository, {"mem": [(0, random_pages(200, 1))]}).ref)
    run_prune(repository, alone=True, grace=timedelta())
    take_too = take(repository, {"mem": [(0, random_pages(200, 2))]})
    clock.sleep(-400 * DAY)
    repository.delete_snapshot(take_too.ref)
    for _ in range(2):
        run_prune(repository, alone=True, grace=timedelta())
    assert backend.names("packs/") == []


def test_marks_and_pins_go_with_their_snapshot(repository: Repository, backend: MemoryBackend) -> None:
    at = datetime(2026, 1, 1, tzinfo=UTC)
    refs = [take(repository, {"mem": []}, now=at + timedelta(days=day)).ref for day in range(3)]
    pins.pin(repository, refs[2])
    for ref in refs[:2]:
        mark_bad(repository, ref)
    assert run_prune(repository, policy=RetentionPolicy(last=1)).removed == refs[:2]
    assert backend.names("bad/") == []
    assert backend.names("pins/") == [f"pins/job/{refs[2].snapshot}"]


def test_a_pack_that_is_mostly_garbage_is_copied_then_marked(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    big = take(repository, {"mem": [(0, random_pages(200, 1))]})
    part = [(0, random_pages(200, 1)[: 100 * 4096])]
    small = take(repository, {"mem": part})
    repository.delete_snapshot(big.ref)
    clock.sleep(2 * HOUR)
    assert run_prune(repository, most_unused=1.0, repack_located=True).copied_bytes == 0
    before = sum(map(len, backend.objects.values()))
    copied = run_prune(repository, most_unused=0.0, repack_located=True)
    assert copied.copied_bytes > 0
    assert copied.problems == []
    clock.sleep(DAY)
    assert run_prune(repository).deleted > 0
    assert sum(map(len, backend.objects.values())) < before * 0.7
    assert pour(repository, manifest_of(small))["mem"].pages == pages_of(part)


def test_chunks_that_are_longer_than_ours_are_copied_too(backend: MemoryBackend) -> None:
    """Of a client with another chunker; a pack may hold any that a reader takes."""
    repository = Repository.init(backend, chunker=SMALL_CHUNKS)
    long = replace(SMALL_CHUNKS, average=64 * 4096, maximum=128 * 4096)
    take(Repository(backend, replace(repository.config, chunker=long)), {"mem": [(0, random_pages(1000))]})
    packs, needed = repository.read_indexes(print), ChunkMarks()
    for pack in packs.values():
        needed.add(pack, np.arange(len(pack.entries)))
    copied = repack(repository, list(packs.values()), needed, threads=1, sizes=SMALL_SIZES)
    assert copied.packs == set(packs)
    assert copied.stored_bytes > 1000 * 4096


def test_a_damaged_chunk_is_not_copied_and_its_pack_stays(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    big = take(repository, {"mem": [(0, random_pages(60, 1))]})
    take(repository, {"mem": [(0, random_pages(60, 1)[: 30 * 4096])]})
    repository.delete_snapshot(big.ref)
    (pack,) = _packs(repository, big.indexes[0])
    backend.flip(f"packs/{pack[:2]}/{pack}", HEADER_SIZE)
    clock.sleep(2 * HOUR)
    for _ in range(3):
        done = run_prune(repository)
        assert len(done.problems) == 1
        assert done.deleted == 0
        clock.sleep(DAY)
    assert done.copied_bytes == 0, "what is whole was copied once"
    assert f"packs/{pack[:2]}/{pack}" in backend.objects


@pytest.mark.parametrize("prefix", ["snapshots/", "manifests/", "index/", "packs/"])
def test_nothing_is_deleted_when_the_snapshot_that_stays_is_damaged(
    repository: Repository, backend: MemoryBackend, clock: Clock, prefix: str
) -> None:
    """Otherwise the rules would delete the older ones, which are whole."""
    gone = take(repository, {"mem": [(0, random_pages(60, 1))]})
    clock.sleep(2 * HOUR)
    repository.delete_snapshot(gone.ref)
    run_prune(repository)
    clock.sleep(DAY)
    take(repository, {"mem": [(0, random_pages(60, 2))]})
    before = set(backend.objects)
    take(repository, {"mem": [(0, random_pages(60, 3))]})
    (victim, *_) = set(backend.names(prefix)) - before
    if prefix == "packs/":
        backend.delete(victim)
    else:
        backend.flip(victim, 60)
    before = set(backend.objects)
    with pytest.raises(PruneRefusedError) as error:
        run_prune(repository, policy=RetentionPolicy(last=1))
    assert error.value.exit_code == 7
    assert any(victim in line for line in error.value.evidence)
    assert set(backend.objects) == before


def test_a_store_that_keeps_what_it_has(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    """Keys that may only add: told, not fatal, and nothing grows from run to run."""

    def deny(verb: str, name: str) -> None:
        if verb == "delete":
            raise StoreDeniedError(store="it", what="AccessDenied")

    made = [take(repository, {"mem": [(0, random_pages(200, seed))]}) for seed in (1, 2)]
    repository.delete_snapshot(made[0].ref)
    clock.sleep(2 * HOUR)
    locked = over(repository, FaultyBackend(backend, before=deny))
    assert run_prune(locked).marked == 4
    clock.sleep(DAY)
    done = run_prune(locked)
    assert (done.deleted, done.retained) == (0, 4)
    count = len([name for name in backend.objects if not name.startswith("probes/")])
    clock.sleep(DAY)
    assert run_prune(locked).retained >= 4
    assert len([name for name in backend.objects if not name.startswith("probes/")]) <= count + 1
    done = run_prune(repository)
    assert (done.deleted, done.retained) == (4, 0)
    clock.sleep(DAY)
    run_prune(repository)
    assert backend.names("probes/") == []
    assert sound(repository)


def test_many_small_indexes_become_one(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    for seed in range(MAX_SMALL_INDEXES + 1):
        take(repository, {"mem": [(0, random_pages(8, seed))]})
    chunks = len(repository.load_index())
    run_prune(repository)
    backend.only("index/")
    assert len(repository.load_index()) == chunks
    assert sound(repository)


def test_an_index_that_is_merged_while_it_is_read(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    for seed in range(MAX_SMALL_INDEXES + 1):
        take(repository, {"mem": [(0, random_pages(8, seed))]})
    merged = []

    def merge(verb: str, name: str) -> None:
        if verb == "head" and name.startswith("index/") and not merged:
            merged.append(name)
            run_prune(repository)

    index = over(repository, FaultyBackend(backend, before=merge)).load_index()
    assert merged
    assert set(index.packs) == set(repository.list_packs())


def test_a_damaged_trash_entry_costs_space_and_nothing_else(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    stream = {"mem": [(0, random_pages(60, 1))]}
    gone, kept = take(repository, {"mem": [(0, random_pages(60, 2))]}), take(repository, stream)
    repository.delete_snapshot(gone.ref)
    clock.sleep(2 * HOUR)
    run_prune(repository)
    backend.flip(backend.only("trash/"), 40)
    assert pour(repository, manifest_of(kept))["mem"].pages == pages_of(stream["mem"])
    assert store(repository, stream).index is not None, "nobody knows what is marked"
    clock.sleep(2 * DAY)
    assert run_prune(repository).deleted == 0
    clock.sleep(DAY)
    assert run_prune(repository).deleted > 0
    assert sound(repository)


def test_a_short_grace_is_for_those_who_are_alone(repository: Repository, backend: MemoryBackend) -> None:
    with pytest.raises(UsageError, match="add --alone"):
        run_prune(repository, grace=timedelta(minutes=59))
    gone = take(repository, {"mem": [(0, random_pages(60, 2))]})
    repository.delete_snapshot(gone.ref)
    run_prune(repository, grace=timedelta(), alone=True)
    run_prune(repository, grace=timedelta(), alone=True)
    assert backend.names("packs/") == []


def test_another_prune_that_marks_the_other_copy(
    repository: Repository, backend: MemoryBackend, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deleting lasts long, and meanwhile somebody marks the packs because of which it deletes others."""
    monkeypatch.setattr(
        "cw_snapshot.storage.maintenance.prune_deleter.DELETERS", 1
    )  # others may have begun to delete in time
    stream = {"mem": [(0, random_pages(200, 1))]}
    old = take(repository, stream)
    clock.sleep(2 * HOUR)
    index = repository.load_index()
    repository.delete_snapshot(old.ref)
    run_prune(repository)
    ref = store(repository, stream, broker=LocalBroker(index))
    repository.commit(job="job", incarnation=0, nodes=[NodeManifest("node", ref.digest, ref.size)])
    take(repository, stream)
    clock.sleep(DAY)
    owner = repository.cipher
    deleted = []

    def interfere(verb: str, name: str) -> None:
        if verb == "delete" and name.startswith("packs/"):
            deleted.append(name)
            if len(deleted) == 1:
                copies = set(repository.list_packs()) - trash.read_trash(backend, owner)[0].packs
                trash.mark_for_deletion(backend, owner, timedelta(hours=1), list(copies), [])
                clock.sleep(HOUR)

    done = run_prune(over(repository, FaultyBackend(backend, before=interfere)))
    assert done.interrupted
    assert done.deleted == len(deleted) == 1


def test_keys_that_may_only_add_take_snapshots(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    def deny(verb: str, name: str) -> None:
        if verb == "delete":
            raise StoreDeniedError(store="memory", what="AccessDenied")

    take(over(repository, FaultyBackend(backend, before=deny)), {"mem": [(0, random_pages(60, 1))]})
    assert sound(repository)
    assert backend.names("probes/")
    clock.sleep(DAY)
    run_prune(repository)
    assert backend.names("probes/") == [], "a prune that may delete tidies up"


class Dead(BaseException):
    """The process is gone: nothing it would do afterwards happens."""


def test_dead_before_any_write(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    """A prune that deletes, copies, marks and merges, killed before each of its writes."""
    contents = [random_pages(60, 1), random_pages(150, 2), random_pages(150, 2)[: 100 * 4096]]
    takes = [take(repository, {"mem": [(0, content)]}) for content in contents]
    clock.sleep(2 * HOUR)
    repository.delete_snapshot(takes[0].ref)
    run_prune(repository)
    repository.delete_snapshot(takes[1].ref)
    clock.sleep(DAY)
    before, times = dict(backend.objects), dict(backend.times)
    lock, writes = threading.Lock(), [0]
    for last in range(100):

        def die(verb: str, name: str, last: int = last) -> None:
            with lock:
                writes[0] += "put" in verb or verb == "delete"
                if writes[0] > last:
                    raise Dead

        backend.objects, backend.times, writes[0] = dict(before), dict(times), 0
        try:
            done = run_prune(
                over(repository, FaultyBackend(backend, before=die)), most_unused=0.0, repack_located=True
            )
        except Dead:
            assert sound(repository), last
            clock.sleep(DAY)
            run_prune(repository, most_unused=0.0, repack_located=True)
            clock.sleep(DAY)
            run_prune(repository, most_unused=0.0, repack_located=True)
            assert sound(repository)
            assert set(repository.load_index().packs) == set(repository.list_packs())
            assert measure_repository(repository, threads=1).garbage_bytes == 0, (
                "whatever was left behind is gone"
            )
        else:
            assert done.deleted and done.copied_bytes and done.marked
            return
    raise AssertionError("the prune never came to its end")


def test_an_encrypted_repository(backend: MemoryBackend, clock: Clock) -> None:
    repository = Repository.init(backend, chunker=SMALL_CHUNKS, keys=[KeyFile(bytes(32), "a file")])
    big, small = (take(repository, {"mem": [(0, random_pages(count, 1))]}) for count in (60, 30))
    repository.delete_snapshot(big.ref)
    for _ in range(3):
        clock.sleep(DAY)
        run_prune(repository)
    assert measure_repository(repository, threads=1).garbage_bytes == 0
    assert pour(repository, manifest_of(small))["mem"].pages == pages_of([(0, random_pages(30, 1))])
