from __future__ import annotations

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.stats import SpaceUsage, measure_repository
from cw_snapshot.storage.pages import PAGE_SIZE
from tests.support.storage.doubles import MemoryBackend, random_pages, take, text_pages


def test_where_the_savings_come_from(repository: Repository, backend: MemoryBackend) -> None:
    assert measure_repository(repository, threads=1).total == SpaceUsage()
    tensors, own, later = random_pages(200, 1), text_pages(40, 2), random_pages(40, 3)
    ranks = {"rank-0": [(0, tensors + bytes(10 * PAGE_SIZE))], "rank-1": [(1 << 40, tensors + own)]}
    take(repository, ranks, job="a")
    take(repository, {**ranks, "rank-0": [(0, tensors + later)]}, job="a")
    gone = take(repository, {"mem": [(0, random_pages(50, 4))]}, job="b")
    take(repository, {"mem": [(0, tensors)]}, job="b")
    full = measure_repository(repository, threads=2)
    assert full.garbage_bytes == 0
    repository.delete_snapshot(gone.ref)
    found = measure_repository(repository, threads=2)
    total = found.total
    assert (total.snapshots, list(found.jobs)) == (3, ["a", "b"])
    assert total.raw_bytes == (450 + 480 + 200) * PAGE_SIZE
    assert total.data_bytes == total.raw_bytes - 10 * PAGE_SIZE
    # Chunks at the seams are cut anew: at most one of 16 pages for each.
    assert 0 <= total.snapshot_bytes - (240 + 280 + 200) * PAGE_SIZE <= 5 * 16 * PAGE_SIZE
    assert 0 <= total.unique_bytes - 280 * PAGE_SIZE <= 5 * 16 * PAGE_SIZE
    assert total.stored_bytes < total.unique_bytes
    assert found.jobs["b"].unique_bytes == found.jobs["b"].raw_bytes == 200 * PAGE_SIZE
    assert found.garbage_bytes == 50 * PAGE_SIZE
    assert found.object_bytes == sum(map(len, backend.objects.values()))
    assert found.problems == ()


def test_what_is_damaged_is_told(repository: Repository, backend: MemoryBackend) -> None:
    take(repository, {"mem": [(0, random_pages(20, 1))]})
    backend.flip(backend.only("manifests/"), 50)
    found = measure_repository(repository, threads=1)
    assert len(found.problems) == 1
    assert found.total.raw_bytes == 0
