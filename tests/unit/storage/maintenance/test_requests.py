"""Lookups, verifications and statistics send few requests, and many at once: each costs a round trip."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable

import pytest

from cw_snapshot.storage.catalog.lookup import find_checkpoint
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import node_manifests
from cw_snapshot.storage.maintenance.stats import measure_repository
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from tests.support.storage.doubles import FaultyBackend, over, random_pages, store, take

TREES = 8
CHECKS: dict[str, Callable[[Repository], object]] = {
    "stats": lambda repository: measure_repository(repository, threads=1),
    "repo verify": lambda repository: verify_repository(repository, threads=1, share=0),
    "verify": lambda repository: verify_snapshot(
        repository, repository.list_snapshots()[0], threads=1, share=0
    ),
}


@pytest.mark.parametrize("check", CHECKS)
def test_the_objects_of_all_trees_are_read_at_once(repository: Repository, check: str) -> None:
    refs = [store(repository, {"mem": [(0, random_pages(2, seed))]}) for seed in range(TREES)]
    nodes = node_manifests([f"n{tree}" for tree in range(TREES)], refs, ())
    repository.commit(job="job", incarnation=0, nodes=nodes, indexes=[ref.index for ref in refs if ref.index])
    barriers = {kind: threading.Barrier(TREES) for kind in ("manifests", "locations", "index", "packs")}
    reads = Counter[str]()

    def wait_for_the_others(verb: str, name: str) -> None:
        kind = name.partition("/")[0]
        if verb == "get_range" and kind in barriers and barriers[kind].wait(timeout=20) == 0:
            reads[kind] += TREES

    CHECKS[check](over(repository, FaultyBackend(repository.backend, wait_for_the_others)))
    assert reads["manifests"] == reads["index"] == TREES
    assert reads["packs"] == (0 if check == "stats" else 2 * TREES)


def test_statistics_list_the_packs_once(repository: Repository) -> None:
    take(repository, {"mem": [(0, random_pages(2, 1))]})
    requests: list[tuple[str, str]] = []
    CHECKS["stats"](over(repository, FaultyBackend(repository.backend, lambda *call: requests.append(call))))
    assert requests.count(("list", "")) + requests.count(("list", "packs/")) == 1


def test_a_checkpoint_is_found_without_the_commits_of_others(repository: Repository) -> None:
    ours, other = (repository.commit(job=job, incarnation=0, nodes=[]).ref for job in ("llama", "other"))
    names: list[str] = []
    watched = over(repository, FaultyBackend(repository.backend, lambda _, name: names.append(name)))
    for token in ("llama", ours.snapshot, f"llama/{ours.snapshot}"):
        assert find_checkpoint(watched, token) == ours
    assert other.name not in names
