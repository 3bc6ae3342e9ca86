"""Maps a slot into a rank's address space, and copies the rank's weights and optimizer state into it.

A slot is a memory file that the node's agent sends to a second node (docs/internals/mirror.md). It has a
stamp, which names the rank and step and is set only while the slot is whole. Then comes an entry for each
parameter, and at the end the entries' offsets. `slot.py` has the format.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
from collections.abc import Sequence
from typing import Any

import torch

from ..slot import BODY_OFFSET, NO_STAMP, STAMP_BYTES, VersionStamp, parse_stamp
from ..state import devices, marks
from ..state.training_state import offsets_trailer
from ..state.weights.tensor_file import SavedEntry

# Python's `mmap` would keep a descriptor open, which a loader's workers would inherit.
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_ssize_t
_LIBC.mmap.argtypes = [
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
]
_LIBC.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_LIBC.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_MAP_POPULATE = 0x8000
_MAP_FAILED = -1
_OFFSET_BYTES = 24
"""Room for one entry's offset as JSON."""
_MOST_THREADS = 4
_BYTES_FOR_A_THREAD = 64 << 20


def bytes_needed(entries: Sequence[SavedEntry]) -> int:
    """Return the least size of a slot for these entries."""
    tensors = (marks.local(tensor) for entry in entries for tensor in entry.tensors)
    headers = sum(len(entry.header) + _OFFSET_BYTES for entry in entries)
    return BODY_OFFSET + headers + _OFFSET_BYTES + sum(tensor.nbytes for tensor in tensors)


class MappedSlot:
    """A shared, writable mapping of one slot.

    :param gpu: the device for which the memory is pinned, or None.
    """

    def __init__(self, descriptor: int, gpu: Any) -> None:
        self.size = os.fstat(descriptor).st_size
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        self._address = _LIBC.mmap(
            None, self.size, protection, mmap.MAP_SHARED | _MAP_POPULATE, descriptor, 0
        )
        if self._address == _MAP_FAILED:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        # A child must not have the slot: a take would find it there after the rank has detached.
        _LIBC.madvise(self._address, self.size, mmap.MADV_DONTFORK)
        self._helpers: list[threading.Thread] = []
        self._pinned_for_gpu: Any = None
        if gpu is not None:
            has_pinned = devices.pin(self._address, self.size, gpu)
            if has_pinned:
                self._pinned_for_gpu = gpu

    @property
    def is_pinned(self) -> bool:
        return self._pinned_for_gpu is not None

    @property
    def stamp(self) -> VersionStamp | None:
        return parse_stamp(ctypes.string_at(self._address, STAMP_BYTES))

    def set_stamp(self, stamp: VersionStamp | None) -> None:
        self._put(0, stamp.pack() if stamp else NO_STAMP)

    def fill(self, entries: Sequence[SavedEntry]) -> None:
        """Clear the stamp, and copy the entries. Copies from a GPU are only queued on the current stream."""
        self._await_helpers()
        self.set_stamp(None)
        # This tensor must not last: the hook would take it for one of the script's.
        memory = torch.frombuffer(marks.memory_at(self._address, self.size), dtype=torch.uint8)
        offsets = []
        on_host = []
        offset = BODY_OFFSET
        for entry in entries:
            offsets.append(offset)
            self._put(offset, entry.header)
            offset += len(entry.header)
            for tensor in entry.tensors:
                source = marks.as_bytes(tensor)
                if devices.on_host(source):
                    on_host.append((offset, source))
                else:
                    memory[offset : offset + len(source)].copy_(source, non_blocking=self.is_pinned)
                offset += len(source)
        self._copy_from_host(on_host)
        trailer = offsets_trailer(offsets)
        self._put(self.size - len(trailer), trailer)

    def _copy_from_host(self, sources_at_offsets: Sequence[tuple[int, Any]]) -> None:
        """Copy tensors to their offsets. The rank waits for this, so a large state gets several threads."""
        # Each tuple includes its tensor, which keeps the address valid.
        copies = [(len(source), offset, source.data_ptr(), source) for offset, source in sources_at_offsets]
        # All threads draw from this iterator. The largest come first, so that the threads end together.
        remaining = iter(sorted(copies, key=lambda size_and_rest: -size_and_rest[0]))

        def copy() -> None:
            for size, offset, address, _ in remaining:
                ctypes.memmove(self._address + offset, address, size)

        total_bytes = sum(size for size, _, _, _ in copies)
        thread_count = min(total_bytes // _BYTES_FOR_A_THREAD, _MOST_THREADS, len(os.sched_getaffinity(0)))
        for _ in range(thread_count - 1):  # this thread copies too
            helper = threading.Thread(target=copy, name="cw-mirror", daemon=True)
            helper.start()
            self._helpers.append(helper)
        copy()
        self._await_helpers()

    def _await_helpers(self) -> None:
        """Wait for the copying threads, also for those that a signal handler's exception has left running."""
        for helper in self._helpers:
            helper.join()
        self._helpers = []

    def close(self) -> None:
        self._await_helpers()
        if self.is_pinned:
            devices.unpin(self._address, self._pinned_for_gpu)
        _LIBC.munmap(self._address, self.size)

    def _put(self, offset: int, contents: bytes) -> None:
        ctypes.memmove(self._address + offset, contents, len(contents))
