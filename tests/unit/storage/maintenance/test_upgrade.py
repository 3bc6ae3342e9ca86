"""`repo upgrade`, at any instant of a take or a prune. tests/release has older releases' own code."""

from __future__ import annotations

import itertools
from contextlib import suppress
from dataclasses import replace

import pytest

from cw_snapshot.coordinator.dataplane.cache.pins import config_and_keys, is_same_repository
from cw_snapshot.coordinator.diagnostics.repository_size import check_outgrown, check_unfinished_upgrade
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import RepositoryUpgradingError
from cw_snapshot.storage.maintenance.large.upgrade import upgrade
from tests.support.storage.doubles import (
    DAY,
    SMALL_CHUNKS,
    FaultyBackend,
    MemoryBackend,
    over,
    random_pages,
    run_prune,
    sound,
)
from tests.support.storage.job_takes import holds, store_job, watched

A, B = (random_pages(8, seed) for seed in range(2))


def settle(backend, clock) -> Repository:
    repository = Repository.open(backend)
    for _ in range(3):
        clock.sleep(DAY + 1)
        assert not run_prune(repository, repack_located=True).problems
    assert repository.config.large and sound(repository)
    return repository


@pytest.mark.parametrize("last_write", ["index/", "spare/", "config"])
def test_a_killed_upgrade_is_finished_by_the_next(repository, backend, clock, last_write) -> None:
    old = store_job(repository, A).commit()
    running = store_job(repository, A + B)

    def die(_verb, name):
        if name.startswith(last_write):
            raise SystemExit

    assert check_unfinished_upgrade(repository) is None
    with pytest.raises(SystemExit):
        upgrade(over(repository, FaultyBackend(backend, after=die)))
    assert bool(check_unfinished_upgrade(Repository.open(backend))) == (last_write != "config")
    with pytest.raises(RepositoryUpgradingError):
        run_prune(repository)
    seen, requests = watched(Repository.open(backend))
    assert upgrade(seen) == (last_write != "config")
    assert len(requests) <= 3
    late = running.commit()
    new = store_job(Repository.open(backend), A + B).commit()
    assert len(new.nodes[0].folders) == 1
    repository.delete_snapshot(old.ref)
    large = settle(backend, clock)
    assert holds(large, late, A + B) and holds(large, new, A + B)


def upgraded_within_a_prune(clock, moment: int) -> bool:
    backend = MemoryBackend(clock)
    repository = Repository.init(backend, chunker=SMALL_CHUNKS)
    for pages in (B, A + B):  # one to delete, and one to repack
        clock.sleep(DAY + 1)
        run_prune(repository)
        first = store_job(repository, pages).commit()
        kept = [store_job(repository, A).commit()]
        repository.delete_snapshot(first.ref)
    clock.sleep(DAY + 1)
    listings = itertools.count()

    def upgrade_and_take(verb, _name):
        if verb == "list" and next(listings) == moment:
            upgrade(repository)
            kept.append(store_job(Repository.open(backend), A).commit())

    with suppress(RepositoryUpgradingError):
        run_prune(over(repository, FaultyBackend(backend, before=upgrade_and_take)), repack_located=True)
    if len(kept) == 1:
        return False
    with pytest.raises(RepositoryUpgradingError):  # the fence is still there
        run_prune(repository)
    large = settle(backend, clock)
    assert all(holds(large, commit, A) for commit in kept)
    return True


def test_it_need_not_wait_for_a_running_prune(clock) -> None:
    assert next(moment for moment in itertools.count() if not upgraded_within_a_prune(clock, moment)) > 10


def test_the_caches_still_know_the_repository(repository, backend) -> None:
    before = config_and_keys(backend)
    upgrade(repository)
    assert is_same_repository(before, config_and_keys(backend))
    assert not is_same_repository(before, config_and_keys(Repository.init(MemoryBackend()).backend))


def test_doctor_recommends_it_from_31_nodes(repository, backend) -> None:
    commit = store_job(repository, A).commit()
    for number in range(30):
        assert check_outgrown(repository) is None
        nodes = (replace(commit.nodes[0], node=f"other-{number}"),)
        repository.add_commit(replace(commit, job=f"job-{number}", nodes=nodes))
    assert "repo upgrade" in check_outgrown(repository).fix
    upgrade(repository)
    assert check_outgrown(Repository.open(backend)) is None
