"""Dividing a writer's memory into buffers for batches of pages, and buffers for packs."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

from cw_snapshot.storage.errors import MemoryBudgetError
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.packs import pack_capacity
from cw_snapshot.storage.pages import page_buffer
from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor
from cw_snapshot.storage.write.batches import BatchBuffer, Buffer


@dataclass(frozen=True)
class WriterSizes:
    """The sizes of a writer's reads and packs."""

    read_unit: int = 16 << 20
    """Bytes that are read and chunked at once; whole pages. Each batch holds the GIL for a fixed time."""
    pack_target: int = 32 << 20
    """The size in bytes of compressed chunks at which a pack is closed and uploaded."""
    pack_entries: int = 8192
    """A pack is closed at this many chunks, however small they are."""
    uploaders: int = 2
    """The most threads that upload full packs."""
    first_uploaders: int = 0
    """The first limit on uploads, which then adapts to their speed. With 0 it is always `uploaders`."""
    backlog: int | None = None
    """Once full packs hold this many bytes, more are filled only to keep uploads busy. None for no limit."""


@dataclass(frozen=True)
class BufferCounts:
    """The numbers of read buffers and pack buffers that fit in a memory budget."""

    batches: int
    packs: int


_SPARE_BATCHES = 2
"""Buffers of pages beyond one for each thread that hashes and compresses: one is being filled, and one waits.
More would only push each other out of the CPU's cache.
"""


def _batch_cost(sizes: WriterSizes, params: ChunkerParams) -> int:
    """Return the bytes of a `BatchBuffer`, plus its thread's scratch space for compressing one chunk."""
    return sizes.read_unit + 3 * params.maximum


def least_memory(sizes: WriterSizes, params: ChunkerParams) -> int:
    """Return the smallest budget with which a writer works, in bytes: two buffers of each kind."""
    pack_bytes = pack_capacity(sizes.pack_target, params.maximum, sizes.pack_entries)
    return 2 * (pack_bytes + _batch_cost(sizes, params))


def divide_memory(budget: int, sizes: WriterSizes, params: ChunkerParams, threads: int) -> BufferCounts:
    """Divide a memory budget of `budget` bytes into buffers for reading pages and buffers for building packs,
    and return the number of each, at least two. Reading gets half of the budget, or less if `threads`
    compressing threads can't use that many buffers. The rest goes to packs, which queue up when the store is
    slow.

    :raises MemoryBudgetError: not even the minimum fits.
    """
    batch_bytes = _batch_cost(sizes, params)
    pack_bytes = pack_capacity(sizes.pack_target, params.maximum, sizes.pack_entries)
    packs = max(2, min(budget // 2, budget - 2 * batch_bytes) // pack_bytes)
    batches = (budget - packs * pack_bytes) // batch_bytes
    if batches < 2:
        needed_mib = math.ceil(least_memory(sizes, params) / (1 << 20))
        raise MemoryBudgetError(given=budget >> 20, needed=needed_mib)
    batches = min(batches, threads + _SPARE_BATCHES)
    return BufferCounts(batches=batches, packs=(budget - batches * batch_bytes) // pack_bytes)


class WriterBuffers:
    """A writer's pools of buffers, which together stay within `memory` bytes."""

    def __init__(
        self, monitor: PipelineMonitor, memory: int, sizes: WriterSizes, params: ChunkerParams, threads: int
    ) -> None:
        self._divide = partial(divide_memory, sizes=sizes, params=params, threads=threads)
        self._least_memory = least_memory(sizes, params)
        self._most_memory = memory
        self._batch_bytes = _batch_cost(sizes, params)
        pack_bytes = pack_capacity(sizes.pack_target, params.maximum, sizes.pack_entries)
        self._pack_bytes = pack_bytes
        counts = self._divide(memory)
        self.batches = BufferPool(monitor, partial(BatchBuffer, sizes.read_unit, params), counts.batches)
        self.packs: BufferPool[Buffer] = BufferPool(monitor, partial(page_buffer, pack_bytes), counts.packs)

    @property
    def capacity_bytes(self) -> int:
        return self.batches.capacity * self._batch_bytes + self.packs.capacity * self._pack_bytes

    def resize(self, memory: int) -> None:
        counts = self._divide(min(max(memory, self._least_memory), self._most_memory))
        self.batches.resize(counts.batches)
        self.packs.resize(counts.packs)
