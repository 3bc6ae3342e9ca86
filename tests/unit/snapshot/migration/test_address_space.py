"""The batches of pages that a migration's source makes, read from this process."""

from __future__ import annotations

import os

import numpy as np
import pytest

from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.families import UInt64Array
from cw_snapshot.snapshot.memory.page_file import MemoryUnreadableError
from cw_snapshot.snapshot.migration.address_space import PageSet
from cw_snapshot.snapshot.migration.batches import BatchDecoder, PageBatch, pages_in_batch
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES

BUFFER = memoryview(bytearray(BATCH_BYTES))
MAX_PAGES = pages_in_batch(len(BUFFER))


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("skip_zeros", [False, True])
@pytest.mark.parametrize("share", [0.4, 1.0])
def test_the_target_gets_each_chosen_page(exclusive: bool, skip_zeros: bool, share: float) -> None:
    rng, count = np.random.default_rng(0), 4 * MAX_PAGES
    memory = np.zeros((count, PAGE_SIZE), np.uint8)
    memory[np.arange(count), rng.integers(0, PAGE_SIZE, count)] = rng.integers(0, 4, count)
    memory[:MAX_PAGES] = 0  # a batch without any page
    chosen = {memory[n].ctypes.data: memory[n].tobytes() for n in np.flatnonzero(rng.random(count) < share)}
    zeros: list[UInt64Array] = []
    pages = PageSet(os.getpid(), 7, np.array([*chosen], np.uint64), exclusive, zeros if skip_zeros else None)
    got, counts = {}, []
    for pack in pages.batches(lambda read, sent: counts.append((read, sent))):
        batch = BatchDecoder().unpack(BUFFER[: pack(BUFFER)])
        assert isinstance(batch, PageBatch) and batch.ns_pid == 7
        for start, data in batch.pieces:
            got |= {start + at: bytes(data[at : at + PAGE_SIZE]) for at in range(0, len(data), PAGE_SIZE)}
    assert got == {at: page for at, page in chosen.items() if page != bytes(PAGE_SIZE) or not skip_zeros}
    assert [at for part in zeros for at in part.tolist()] == [at for at in chosen if at not in got]
    assert np.sum(counts, axis=0).tolist() == [pages.bytes, len(got) * PAGE_SIZE]


@pytest.mark.parametrize("exclusive", [False, True])
def test_a_page_that_is_not_mapped(exclusive: bool) -> None:
    (pack,) = PageSet(os.getpid(), 7, np.array([PAGE_SIZE], np.uint64), exclusive).batches(lambda *_: None)
    with pytest.raises(MemoryUnreadableError, match=f"at {PAGE_SIZE:#x} could not be read: Input/output"):
        pack(BUFFER)
