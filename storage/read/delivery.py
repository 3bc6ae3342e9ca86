"""Writing verified chunks to their destinations, in native code (native/storage/deliver.c).

A chunk may occur at several addresses of several *streams* (stored files or process memories). A stream's
`Destination` is a file or memory that receives it (`_system/destinations.py`). Its *spans* say which range of
the stream goes where, as rows of (start, size, target). Its optional *policy* is a NUMA memory policy.

`Delivery` turns all this into the *plan*, a set of arrays that the native code reads. A chunk is identified
by its *row* in the `ChunkTable`, the list of chunks to read.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain

import numpy as np
from numpy.typing import NDArray

from cw_snapshot._system.destinations import POLICY_WORDS, Destination
from cw_snapshot.errors import InternalError
from cw_snapshot.storage.format.native import LIBRARY
from cw_snapshot.storage.read.read_plan import ChunkPlaces, ChunkTable


class NativeDelivery(ctypes.Structure):
    """The state of one native call's writes: `struct cw_delivery` of native/storage/deliver.h."""

    _fields_ = (
        ("plan", ctypes.c_void_p),
        ("error", ctypes.c_uint64),
        ("destination", ctypes.c_uint64),
        ("target", ctypes.c_uint64),
        ("adopted", ctypes.c_void_p),
        ("own", ctypes.c_uint64 * (1 + POLICY_WORDS)),
    )


_deliver = LIBRARY.cw_deliver
_deliver.restype = None
_deliver.argtypes = [
    ctypes.POINTER(NativeDelivery),
    ctypes.c_size_t,
    ctypes.c_size_t,
    ctypes.c_void_p,
    ctypes.c_void_p,
]


class Delivery:
    """Knows for each chunk of `table` where it must be written. Thread-safe.

    :param places: where the chunks occur in some streams.
    :param destinations: of each of these streams.
    """

    def __init__(
        self, table: ChunkTable, places: ChunkPlaces, destinations: Sequence[Sequence[Destination]]
    ) -> None:
        self._raw = table.raw
        self._bounds = places.bounds
        self._destinations = list(chain.from_iterable(destinations))
        self._arrays: list[object] = []
        """Keeps alive the arrays that the native plan points to."""
        rows = [self._describe(destination) for destination in self._destinations]
        first_destinations = [0, *accumulate(map(len, destinations))]
        # The plan is an array of pointers to these arrays, in the order that deliver.c expects.
        parts = (places.bounds, places.stream, places.start, first_destinations, rows)
        self._plan = self._keep([self._keep(part) for part in parts])

    def _describe(self, destination: Destination) -> tuple[int, ...]:
        """Return the fields of a `struct cw_destination`."""
        if destination.spans.shape[1:] != (3,) or len(destination.policy) not in (0, 1 + POLICY_WORDS):
            raise InternalError(what="a destination has malformed spans or a malformed policy")
        starts = destination.spans[:, 0]
        sizes = destination.spans[:, 1]
        if len(starts) > 1:
            descends = starts[1:] < starts[:-1]
            overlaps = starts[1:] - starts[:-1] < sizes[:-1]
            if (descends | overlaps).any():
                raise InternalError(what="the spans of a destination do not ascend")
        policy = self._keep(np.array(destination.policy, np.uint64)) if destination.policy else 0
        return self._keep(destination.spans), len(destination.spans), destination.pid, destination.fd, policy

    def _keep(self, numbers: NDArray[np.int64] | NDArray[np.uint64] | Sequence[object]) -> int:
        """Return the address of these numbers as an array of 64-bit words."""
        array = np.ascontiguousarray(numbers, np.int64)
        self._arrays.append(array)
        return int(array.ctypes.data)

    def bytes_of(self, rows: slice) -> int:
        """Return how many bytes of the streams the chunks in these rows make up."""
        occurrence_counts = self._bounds[rows.start + 1 : rows.stop + 1] - self._bounds[rows]
        return int(occurrence_counts @ self._raw[rows])

    @contextmanager
    def native(self) -> Iterator[NativeDelivery]:
        """Yield the state for one native call, and afterwards raise the error of a write that failed."""
        state = NativeDelivery(self._plan)
        yield state
        if state.error:
            error = OSError(state.error, os.strerror(state.error))
            failure = self._destinations[state.destination].failure
            if failure:
                raise failure(state.target, error) from error
            raise error

    def write(self, rows: slice, chunks: NDArray[np.uint8]) -> None:
        """Write the verified chunks of these rows, which lie back to back in `chunks`."""
        sizes = np.ascontiguousarray(self._raw[rows], np.uint32)
        if sizes.sum(dtype=np.int64) > len(chunks):
            raise InternalError(what="decoded chunks are not where they should be")
        with self.native() as state:
            _deliver(state, rows.start, len(sizes), sizes.ctypes.data, chunks.ctypes.data)
