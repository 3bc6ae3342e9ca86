"""What is no good is not relied on."""

from __future__ import annotations

import pytest

from cw_snapshot.storage.catalog.bad_marks import quarantine_packs
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.packs import HEADER_SIZE
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    Clock,
    MemoryBackend,
    random_pages,
    run_prune,
    sound,
    take,
)

pytestmark = pytest.mark.usefixtures("clock")


def test_a_flipped_bit_is_mended_by_the_next_take(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    """What a job never changes is in all its snapshots, and would be damaged in all later ones."""
    stream = {"mem": [(0, random_pages(200, 1))]}
    old = take(repository, stream)
    backend.flip(backend.names("packs/")[0], HEADER_SIZE)
    clock.sleep(2 * HOUR)
    assert not verify_snapshot(repository, take(repository, stream).ref, threads=1).ok
    found = verify_snapshot(repository, old.ref, threads=1)
    for _ in range(2):
        quarantine_packs(repository, found.problems)
    assert len(backend.names("trash/")) == 1, "marked once"

    take(repository, stream)
    assert sound(repository), "the older ones, too"
    everything = verify_repository(repository, threads=1, share=1)
    assert everything.problems == (), "nobody relies on the damaged copy"
    clock.sleep(DAY)
    assert run_prune(repository).deleted == 1
    assert sound(repository)
