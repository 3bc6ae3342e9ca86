"""A buffer in our own memory for pages whose process has not been restored yet."""

from __future__ import annotations

import mmap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby

from cw_snapshot.snapshot.kernel.vm_io import Piece
from cw_snapshot.snapshot.memory.ranges import Ranges

BLOCK = 4 << 20


class PageBuffer:
    """Holds, in our own memory, the pages of one process that has not been restored yet, by their addresses
    in that process. Addresses that were never written read as zeros. Threads may write different pages at the
    same time.
    """

    def __init__(self) -> None:
        self._blocks: dict[int, memoryview] = {}

    def view(self, start: int, end: int) -> memoryview:
        """Return a writable view of the buffered memory from address `start` to `end`. The buffer is
        allocated in blocks of :data:`BLOCK` bytes, so the view is cut short at the end of the block that
        holds `start`.
        """
        number, offset = divmod(start, BLOCK)
        if number not in self._blocks:
            block = mmap.mmap(-1, BLOCK, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            with suppress(OSError):  # a kernel without huge pages
                block.madvise(mmap.MADV_NOHUGEPAGE)
            # Another thread may have added this block meanwhile. Then that one stays.
            self._blocks.setdefault(number, memoryview(block))
        return self._blocks[number][offset : offset + end - start]

    def write(self, pieces: Sequence[Piece]) -> None:
        for start, data in pieces:
            remaining = memoryview(data)
            end = start + len(data)
            while remaining:
                target = self.view(end - len(remaining), end)
                target[:] = remaining[: len(target)]
                remaining = remaining[len(target) :]

    def pieces(self, ranges: Ranges) -> list[Piece]:
        return [(start, self.view(start, end)) for start, end in ranges.split_at(BLOCK)]

    def drain(self, ranges: Ranges) -> Iterator[list[Piece]]:
        """Yield the buffered pages in `ranges` as lists of (address, data), one list for each allocated block
        of the buffer, and free each block once it is consumed. The buffer is empty afterwards.
        """
        for number, parts in groupby(ranges.split_at(BLOCK), lambda part: part[0] // BLOCK):
            yield [(start, self.view(start, end)) for start, end in parts]
            del self._blocks[number]
        self._blocks.clear()
