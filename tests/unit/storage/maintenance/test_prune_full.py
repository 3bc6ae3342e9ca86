"""Prunes of a store that takes not one byte more."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.errors import NoRoomToPruneError, StoreFullError
from cw_snapshot.storage.format.commit import Commit
from tests.support.storage.doubles import (
    DAY,
    HOUR,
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
    take,
)

pytestmark = pytest.mark.usefixtures("clock")

AT_ONCE = {"alone": True, "grace": timedelta()}


class FullBackend(FaultyBackend):
    """Stores nothing, and deletes."""

    def __init__(self, inner: MemoryBackend, clock: Clock | None) -> None:
        """`clock`: None for a store that tells the time only of what it stores, as S3 does."""
        super().__init__(inner, before=self._refuse)
        self._clock = clock

    def _refuse(self, verb: str, name: str) -> None:
        if verb.startswith("put"):
            raise StoreFullError(store="memory", what="quota exceeded")

    def clock(self) -> float | None:
        return self._clock() if self._clock else None


@pytest.fixture(params=[True, False], ids=["tells the time", "tells no time"])
def full(request: pytest.FixtureRequest, repository: Repository, clock: Clock) -> Repository:
    """The same repository, full."""
    assert isinstance(repository.backend, MemoryBackend)
    return over(repository, FullBackend(repository.backend, clock if request.param else None))


def test_alone_it_frees_all_in_one_run(
    repository: Repository, backend: MemoryBackend, full: Repository
) -> None:
    empty = set(backend.objects)
    commits = [take(repository, {"mem": [(0, random_pages(200, seed))]}) for seed in range(3)]
    full.delete_snapshot(commits[0].ref)
    done = run_prune(full, **AT_ONCE)
    assert (done.deleted, done.marked, done.full) == (4, 0, None)
    assert sound(repository)
    full.delete_snapshot(commits[1].ref)
    full.delete_snapshot(commits[2].ref)
    run_prune(full, **AT_ONCE)
    # Index objects are rewritten, which needs room; they name nothing that anybody needs.
    assert {name for name in backend.objects if not name.startswith("index/")} == empty


def test_the_rules_make_room(repository: Repository, full: Repository) -> None:
    at = datetime(2026, 1, 1, tzinfo=UTC)
    old, new = (
        take(repository, {"mem": [(0, random_pages(200, day))]}, now=at + timedelta(days=day))
        for day in range(2)
    )
    done = run_prune(full, policy=RetentionPolicy(last=1), **AT_ONCE)
    assert (done.removed, done.deleted) == ([old.ref], 4)
    assert repository.list_snapshots() == [new.ref]
    assert sound(repository)


def marked_then_full(repository: Repository, clock: Clock) -> Commit:
    """A snapshot that stays, beside garbage that was marked just now."""
    gone, stays = (take(repository, {"mem": [(0, random_pages(200, seed))]}) for seed in range(2))
    clock.sleep(2 * HOUR)
    repository.delete_snapshot(gone.ref)
    assert run_prune(repository).marked == 4
    return stays


def test_beside_takes_it_frees_what_is_due_and_nothing_else(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    stays = marked_then_full(repository, clock)
    full = over(repository, FullBackend(backend, clock))
    clock.sleep(DAY - 1)
    waits = run_prune(full)
    assert (waits.deleted, len(waits.plan.waiting)) == (0, 4), "a take that runs may rely on it"
    clock.sleep(1)
    assert run_prune(full).deleted == 4
    assert pour(repository, manifest_of(stays))["mem"].pages == pages_of([(0, random_pages(200, 1))])


def test_a_time_that_is_not_told_is_that_of_the_newest_object(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    marked_then_full(repository, clock)
    full = over(repository, FullBackend(backend, None))
    clock.sleep(DAY)
    assert run_prune(full).deleted == 0
    backend.put("pins/job/x", b"")  # the last that fitted
    assert run_prune(full).deleted == 4


def test_where_nothing_can_be_marked_it_is_told(
    repository: Repository, full: Repository, clock: Clock
) -> None:
    at = datetime(2026, 1, 1, tzinfo=UTC)
    refs = [
        take(repository, {"mem": [(0, random_pages(200, day))]}, now=at + timedelta(days=day)).ref
        for day in range(2)
    ]
    clock.sleep(2 * DAY)
    repository.backend.put("pins/job/x", b"")
    with pytest.raises(NoRoomToPruneError, match="quota exceeded") as error:
        run_prune(full, policy=RetentionPolicy(last=1))
    assert error.value.evidence == [f"deleted: job/{refs[0].snapshot}"]
    assert "--alone" in error.value.fix
    assert repository.list_snapshots() == [refs[1]]
    assert run_prune(full, **AT_ONCE).deleted == 4


def test_alone_what_is_copied_is_freed_in_the_same_run(
    repository: Repository, backend: MemoryBackend
) -> None:
    big, small = (take(repository, {"mem": [(0, random_pages(pages, 1))]}) for pages in (200, 100))
    repository.delete_snapshot(big.ref)
    before = sum(map(len, backend.objects.values()))
    done = run_prune(repository, most_unused=0.0, **AT_ONCE)
    assert done.copied_bytes > 0
    assert (done.marked, done.marked_bytes) == (0, 0)
    assert sum(map(len, backend.objects.values())) < before * 0.7
    assert backend.names("trash/") == []
    assert pour(repository, manifest_of(small))["mem"].pages == pages_of([(0, random_pages(100, 1))])


def test_a_directory_tells_the_time_without_a_file(tmp_path: Path) -> None:
    store = DirectoryBackend(tmp_path)
    store.put("a", b"")
    now = store.clock()
    store.put("b", b"")
    times = {found.name: found.modified for found in store.list("")}
    assert now is not None
    assert times["a"] <= now <= times["b"]
    assert len(times) == 2
