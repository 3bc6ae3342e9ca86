"""The physical limit of a span. A save and a restore each put the job's memory into new pages at least once,
those of a cache or those of the job.
"""

from __future__ import annotations

import time

from benchmarks.new_memory import fill, new_memory
from benchmarks.restore import THREADS, page_bytes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.read.reader import TreeReader


def saved_bytes(repository: Repository, job: str) -> int:
    """Return the size of the memory in a job's first snapshot."""
    commit = repository.read_commit(repository.list_snapshots(job)[0])
    return sum(sum(page_bytes(TreeReader(repository, tree.ref)).values()) for tree in commit.nodes)


def filling_seconds(size: int) -> float:
    """Return the kernel's time to fill so many bytes of new pages, on all processors."""
    with new_memory(size) as (memory, start):
        begun = time.monotonic()
        fill(memory, start, size, THREADS)
        return time.monotonic() - begun
