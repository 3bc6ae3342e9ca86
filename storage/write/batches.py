"""Reading the pages to store in batches, and cutting them into chunks.

A batch is what one read fills: a pooled buffer of pages. Several threads process the batches of one file or
process memory (a stream) at once. They take turns for two short steps: cutting, since a chunk may begin in
the batch before, and getting space in a pack, since address order there lets a restore read sequentially.

Cutting turns *runs*, the (address, bytes) of the pages that were read, into *extents*, the rows of a
manifest. An extent is a range of pages that is either one chunk or all zeros (`format/manifest.py`).
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.format.chunk_ids import Ids, ids_from_bytes
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.manifest import EXTENT, ZERO, Extents
from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.format.packs import ENTRY_SIZE, Frames
from cw_snapshot.storage.interfaces import PageSource
from cw_snapshot.storage.pages import PAGE_SIZE, Run, page_buffer
from cw_snapshot.storage.pipeline import Turns

Buffer = NDArray[np.uint8]

_cut = LIBRARY.cw_cut
_cut.restype = ctypes.c_size_t
_cut.argtypes = [
    ctypes.c_void_p,  # the chunker's state
    ctypes.c_void_p,  # the batch's buffer
    ctypes.c_void_p,  # its runs of pages
    ctypes.c_size_t,  # their number
    ctypes.c_bool,  # whether no adjacent pages follow
    ctypes.c_void_p,  # out: the extents
    ctypes.c_void_p,  # out: the chunks' entries
    ctypes.c_void_p,  # out: the number of chunks
]
_hash = LIBRARY.cw_hash
_hash.restype = ctypes.c_bool
_hash.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


class BatchBuffer:
    """Room for reading `unit` bytes of pages, and for the description of their chunks."""

    def __init__(self, unit: int, params: ChunkerParams) -> None:
        self.data = page_buffer(params.maximum + unit).data
        """Its front is for an unfinished chunk from the end of the previous batch."""
        self.pages = self.data[params.maximum :]
        most_extents = unit // PAGE_SIZE + 1
        self.extents = memoryview(bytearray(most_extents * np.dtype(EXTENT).itemsize))
        self.entries = memoryview(bytearray(most_extents * ENTRY_SIZE))

    def read(self, source: PageSource, runs: Sequence[Run]) -> None:
        offset = 0
        for start, nbytes in runs:
            source.read_into(start, self.pages[offset : offset + nbytes])
            offset += nbytes


class Chunker:
    """Cuts the pages of one stream of `nbytes` bytes into chunks, one batch after the other."""

    def __init__(self, params: ChunkerParams, nbytes: int = 0) -> None:
        self._carry = page_buffer(params.maximum)
        """Where the native code keeps the pages of an unfinished chunk between two batches."""
        average_pages = params.average_for(nbytes) // PAGE_SIZE
        maximum_pages = params.maximum // PAGE_SIZE
        self._state = (ctypes.c_uint64 * 6)(
            params.seed, average_pages, maximum_pages, 0, 0, self._carry.ctypes.data
        )
        """`struct cw_chunker` of native/storage/cut.c."""

    def cut(self, buffer: BatchBuffer, runs: Sequence[Run], *, last: bool) -> tuple[bytes, Frames]:
        """Divide the pages `runs`, which were read into `buffer`. Return the chunks and runs of zero pages as
        the bytes of `Extents`, and the chunks alone as `Frames`, neither hashed nor compressed yet.

        :param last: no adjacent pages follow. Otherwise an unfinished chunk is left to the next call.
        """
        run_table = array("Q", chain.from_iterable(runs))  # address, size, address, size, ...
        if sum(run_table[1::2]) > len(buffer.pages):
            raise InternalError(what="a batch does not fit into its buffer")
        runs_address, _ = run_table.buffer_info()
        chunk_count = ctypes.c_size_t()
        outputs = address(buffer.extents), address(buffer.entries), ctypes.byref(chunk_count)
        extent_count = _cut(self._state, address(buffer.data), runs_address, len(runs), last, *outputs)
        extents = bytes(buffer.extents[: extent_count * np.dtype(EXTENT).itemsize])
        return extents, Frames(buffer.data, buffer.entries[: chunk_count.value * ENTRY_SIZE])


def compute_ids(chunks: Frames, key: bytes) -> list[bytes]:
    """Give each of the raw `chunks` its id, in one C call without the GIL. Return the ids."""
    if not _hash(key, address(chunks.data), address(chunks.entries), len(chunks)):
        raise InternalError(what="a chunk could not be hashed")
    return chunks.ids()


def extent_bytes(extents: bytes) -> int:
    """Return the size of all pages in `extents`, as `Chunker.cut` returns them."""
    # An extent is four 32-bit words, of which the third is its number of pages.
    return sum(memoryview(extents).cast("I")[2::4]) * PAGE_SIZE


@dataclass(frozen=True)
class StoredStream:
    """How one file or one process's memory was cut into chunks."""

    name: str
    size: int | None
    """Bytes, for a file; None for memory."""
    extents: Extents
    """The runs of pages in address order. Their field `chunk` only says whether they are `ZERO`."""
    ids: Ids
    """The chunk id of each run that is not `ZERO`, in order."""


def join_parts(parts: Sequence[StoredStream]) -> list[StoredStream]:
    """Return one stream for each name among `parts`, with the pages of all its parts in address order."""
    by_name: dict[str, list[StoredStream]] = {}
    for part in parts:
        by_name.setdefault(part.name, []).append(part)
    joined = []
    for name, stream_parts in by_name.items():
        if len(stream_parts) == 1:
            joined.append(stream_parts[0])
            continue
        extents = np.concatenate([part.extents for part in stream_parts])
        order = np.argsort(extents["start"], kind="stable")
        id_order = np.argsort(extents["start"][extents["chunk"] != ZERO], kind="stable")
        ids = np.concatenate([part.ids for part in stream_parts])
        joined.append(StoredStream(name, stream_parts[0].size, extents[order], ids[id_order]))
    return joined


@dataclass
class StreamState:
    """The progress of storing one file or one process's memory."""

    name: str
    size: int | None
    lane: str
    """A label. Streams with the same label share packs."""
    cutting: Turns
    """Lets the batches be cut one at a time, in the order in which they were queued."""
    packing: Turns
    """The order in which the batches get space in a pack, and are added to `extents` and `ids`."""
    submitted: int = 0
    """The number of batches queued so far, which is the turn of the next."""
    wrapped: int = 0
    """How many batches belong at the end of the address order, although they were read first. Reading may
    begin in the middle, go on to the highest address, and then wrap around to the lowest.
    """
    readers: int = 0
    """The number of worker threads that are reading from the source. Hold `PipelineMonitor.changed`."""
    read_error: BaseException | None = None
    """What the source raised in a worker thread."""
    extents: list[bytes] = field(default_factory=list)
    ids: list[bytes] = field(default_factory=list)
    """Like `extents`, one element for each batch, in the order in which they were queued."""

    def stored(self) -> StoredStream:
        """Return the stream's runs of pages and chunk ids in address order. Call it once all is in packs."""
        extents = self._in_address_order(self.extents)
        ids = self._in_address_order(self.ids)
        return StoredStream(self.name, self.size, np.frombuffer(extents, EXTENT), ids_from_bytes(ids))

    def _in_address_order(self, by_batch: list[bytes]) -> bytearray:
        return bytearray().join(by_batch[self.wrapped :] + by_batch[: self.wrapped])
