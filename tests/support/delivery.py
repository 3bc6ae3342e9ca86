"""Writing bytes to a sink's destinations as a restore does, without a repository."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from cw_snapshot._system.destinations import Destination
from cw_snapshot.storage.interfaces import PageSink
from cw_snapshot.storage.read.delivery import Delivery
from cw_snapshot.storage.read.read_plan import ChunkPlaces, ChunkTable


def table_of(sizes: Sequence[int]) -> ChunkTable:
    """A table of raw chunks that lie back to back in one pack; their ids are zeros."""
    raw, count = np.array(sizes, np.uint32), len(sizes)
    return ChunkTable(
        ids=np.zeros((count, 4), np.uint64),
        pack=np.zeros(count, np.uint32),
        offset=np.cumsum(raw, dtype=np.uint32) - raw,
        stored=raw,
        raw=raw,
        codec=np.zeros(count, np.uint8),
        number=np.arange(count),
    )


def deliver_to(destinations: Sequence[Destination], pieces: Sequence[tuple[int, bytes]]) -> None:
    """Deliver each piece, (start, bytes), as one chunk."""
    count, starts = len(pieces), np.array([start for start, _ in pieces], np.uint64)
    places = ChunkPlaces(np.arange(count + 1), np.zeros(count, np.int64), starts)
    delivery = Delivery(table_of([len(data) for _, data in pieces]), places, [destinations])
    delivery.write(slice(0, count), np.frombuffer(b"".join(data for _, data in pieces), np.uint8))


def deliver(sink: PageSink, pieces: Sequence[tuple[int, bytes]]) -> None:
    runs = np.array([(start, len(data)) for start, data in pieces], np.uint64)
    deliver_to(sink.destinations(runs), pieces)
