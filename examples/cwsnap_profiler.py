"""NCCL's view of a profiler plugin, for Python: the events of a collective, in NCCL's order. No GPU, no NCCL.

The table and the events are described in native/nccl_net/profiler/events.h.
"""

from __future__ import annotations

import ctypes
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_uint64, c_void_p
from pathlib import Path

_GROUP, _COLLECTIVE, _CHANNEL = 1 << 0, 1 << 1, 1 << 6
_CHANNEL_ENDED = 22
_EVENT_BYTES = 128


class Profiler:
    """A profiler plugin, initialized for one rank of one communicator.

    :param identity: the same in all ranks of the communicator.
    :param version: of the interface: 4, 5 or 6.
    """

    def __init__(self, path: Path | str, identity: int, ranks: int, rank: int, version: int = 6) -> None:
        table = (c_void_p * 6).in_dll(ctypes.CDLL(str(path)), f"ncclProfiler_v{version}")
        functions = map(ctypes.CFUNCTYPE(ctypes.c_int), table[1:])
        init, self._start, self._stop, self._record, self._finalize = functions
        self._context, self._wanted = c_void_p(), ctypes.c_int()
        self._rank, self._version = rank, version
        self._sequence: Counter[str] = Counter()
        wanted, number = byref(self._wanted), c_uint64(identity)
        words = (wanted, b"", number) if version == 4 else (number, wanted, b"")
        if code := init(byref(self._context), *words, ranks, ranks, rank, None):
            raise OSError(f"the profiler {path} did not start: ncclResult_t {code}")

    def _event(self, kind: int, parent: c_void_p, details: bytes = b"") -> c_void_p:
        # Version 4 has one byte for the kind, and leaves the next seven undefined.
        head = bytes([kind]).ljust(8, b"\xff") if self._version == 4 else struct.pack("Q", kind)
        event = head + struct.pack("Pi4x", parent.value or 0, self._rank) + details
        handle = c_void_p()
        if self._wanted.value >= kind:  # the parents of a wanted event come, too
            self._start(self._context, byref(handle), event.ljust(_EVENT_BYTES, b"\0"))
        return handle

    def enqueue(self, function: str, channels: int = 1) -> c_void_p:
        """Start and stop a collective's event: NCCL does both before the GPU has begun."""
        texts = [ctypes.create_string_buffer(t.encode()) for t in (function, "ncclInt8", "RING", "SIMPLE")]
        name, datatype, algorithm, protocol = map(ctypes.addressof, texts)
        fields = (self._sequence[function], name, 0, 0, 0, 0, datatype, channels, 1, algorithm, protocol)
        self._sequence[function] += 1
        group = self._event(_GROUP, c_void_p())
        parent = group if self._version == 4 else c_void_p()
        collective = self._event(_COLLECTIVE, parent, struct.pack("QPPPNiPBBPPP", *fields, group.value or 0))
        for handle in filter(None, (collective, group)):
            self._stop(handle)
        return collective

    def begin(self, collective: c_void_p, channel: int, clock_ns: int) -> c_void_p:
        """The kernel begins its work on a channel."""
        return self._event(_CHANNEL, collective, struct.pack("BQ", channel, clock_ns))

    def end(self, work: c_void_p, clock_ns: int) -> None:
        if work:
            self._record(work, _CHANNEL_ENDED, byref(c_uint64(clock_ns)))
            self._stop(work)

    @contextmanager
    def collective(self, function: str) -> Iterator[None]:
        """Report the body as a collective on one channel."""
        work = self.begin(self.enqueue(function), 0, time.monotonic_ns())
        try:
            yield
        finally:
            self.end(work, time.monotonic_ns())

    def finalize(self) -> None:
        self._finalize(self._context)
