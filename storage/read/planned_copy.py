"""Copying a stream's data in one thread and with one buffer, for callers that have threads of their own."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot._system.destinations import Destination
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.pages import page_buffer
from cw_snapshot.storage.read.delivery import Delivery
from cw_snapshot.storage.read.fetch import ChunkFetcher, read_stored
from cw_snapshot.storage.read.read_plan import ReadLimits, plan_places, plan_reads
from cw_snapshot.storage.read.reader import TreeReader


class PlannedCopy:
    """The reads that fetch the only stream of `tree`.

    Make many of them in one thread, and then run them in several. numpy releases the GIL in many small calls,
    so threads that plan side by side spend much of their time waking each other.

    :raises IntegrityError: a chunk is missing.
    """

    def __init__(self, repository: Repository, tree: TreeReader) -> None:
        (stream,) = tree.streams.values()
        self._repository = repository
        self._index, self._table = tree.locate()
        self._places = plan_places([stream.extents], self._table, len(tree.chunks))
        self._reads = plan_reads(self._table, ReadLimits())

    def run(self, destinations: Sequence[Destination]) -> None:
        """Write the verified chunks to their destinations. Pages of zeros are not written."""
        repository = self._repository
        backend = repository.backend
        delivery = Delivery(self._table, self._places, [destinations])
        fetcher = ChunkFetcher(backend, self._index, self._table, repository.config.key, repository.cipher)
        room = page_buffer(max((read.length for read in self._reads), default=0))
        for read in self._reads:
            fetcher.deliver(read, read_stored(backend, self._index, read, room), delivery)
