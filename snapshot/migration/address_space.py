"""Finding the private pages of one process or its shadow, and packing them into the batches in which a
migration sends them.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import numpy.typing as npt

from cw_snapshot.snapshot.kernel.pagemap import Pagemap, Runs, join
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, PROC, ProcessGoneError
from cw_snapshot.snapshot.memory.families import UInt64Array
from cw_snapshot.snapshot.memory.page_file import MemoryUnreadableError
from cw_snapshot.snapshot.migration.batches import finish_page_batch, page_batch_body, pages_in_batch
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker
from cw_snapshot.snapshot.native import load_storage_library

_MAPPING = re.compile(
    r"(?P<start>[0-9a-f]+)-(?P<end>[0-9a-f]+) (?P<perms>\S{4}) \S+ \S+ (?P<inode>\d+) *(?P<name>.*)"
)
_KERNEL_MAPPINGS = ("[vdso]", "[vvar", "[vsyscall]", "[uprobes")
_FEWEST_BATCHES = 64


class _Gathered(ctypes.Structure):
    """`struct cw_gathered` of native/storage/gather.c."""

    _fields_ = (("pages", ctypes.c_uint64), ("runs", ctypes.c_uint64), ("unreadable", ctypes.c_uint64))


_gather = load_storage_library().cw_gather
_gather.argtypes = (
    ctypes.c_int,  # pid
    ctypes.c_bool,  # whether no other process shares the pages
    ctypes.c_size_t,  # page size
    ctypes.c_void_p,  # the pages' addresses
    ctypes.c_size_t,  # how many they are
    ctypes.c_void_p,  # out: the addresses of pages of zeros, or NULL
    ctypes.c_void_p,  # out: the batch's body
    ctypes.POINTER(_Gathered),
)


@dataclass(slots=True)
class AddressSpace:
    """The private mappings of a live process, as /proc/PID/smaps shows them."""

    flags: dict[tuple[int, int], str] = field(default_factory=dict)
    """The VmFlags of each private mapping, by (start, end)."""
    anonymous: Runs = field(default_factory=list)
    executable: Runs = field(default_factory=list)

    @classmethod
    def read(cls, pid: int) -> AddressSpace:
        """Return a process's private mappings from /proc/PID/smaps. Only each mapping's first line and its
        VmFlags are parsed.

        :raises ProcessGoneError: the process has exited.
        """
        try:
            block, *blocks = os.fsdecode((PROC / str(pid) / "smaps").read_bytes()).split("\nVmFlags:")
        except (FileNotFoundError, ProcessLookupError) as error:
            raise ProcessGoneError(pid=pid) from error
        if not blocks:
            raise ProcessGoneError(pid=pid)
        layout = cls()
        # VmFlags is a mapping's last line. So each further block has one mapping's flags, and then the next
        # mapping's other lines.
        for following in blocks:
            head = _MAPPING.match(block)
            assert head is not None, "proc(5)"
            flags, _, block = following.partition("\n")
            start = int(head["start"], 16)
            end = int(head["end"], 16)
            perms = head["perms"]
            if "p" in perms and not head["name"].startswith(_KERNEL_MAPPINGS):
                layout.flags[start, end] = flags.strip()
                if head["inode"] == "0":
                    layout.anonymous.append((start, end - start))
                if "x" in perms:
                    layout.executable.append((start, end - start))
        return layout

    def private_pages(self, pagemap: Pagemap, *, hugetlb: bool = True) -> Runs:
        """Return the pages that have content of their own: neither untouched nor shared with a file."""
        spans = [span for span, text in self.flags.items() if hugetlb or "ht" not in text]
        runs = list[tuple[int, int]]()
        scanned_until = 0
        for start, size in join((start, end - start) for start, end in spans):
            # The mappings of a running process may overlap: they are not read at one instant.
            runs += pagemap.private_pages(max(start, scanned_until), start + size)
            scanned_until = max(scanned_until, start + size)
        return runs


def within(addresses: UInt64Array, runs: Runs) -> npt.NDArray[np.bool_]:
    """Return a boolean mask of the addresses that lie in one of the (start, bytes) ranges `runs`."""
    # The edges are start, end, start, end, and so on. An address is inside after an odd number of them.
    edges = np.array(runs, np.uint64).reshape(-1, 2).cumsum(axis=1).ravel()
    inside: npt.NDArray[np.bool_] = np.searchsorted(edges, addresses, side="right") % 2 == 1
    return inside


@dataclass(frozen=True, slots=True)
class PageSet:
    """A set of pages of one process that is to be sent to the target."""

    pid: int
    """The process or shadow from which to read these pages, as a pid in our namespace."""
    ns_pid: int
    """The process that these pages belong to, as a pid in the job's namespace."""
    addresses: UInt64Array
    exclusive: bool = False
    """True if no other process shares these pages. Then they are read with process_vm_readv(2), which is
    faster than /proc/PID/mem but would make the kernel copy a shared page.
    """
    zeros: list[UInt64Array] | None = None
    """If not None, a list that collects the addresses of those pages that turn out to hold only zeros. They
    are then not sent, because the migration's target has zeros there already.
    """

    @property
    def bytes(self) -> int:
        return len(self.addresses) * PAGE_SIZE

    def batches(self, count: Callable[[int, int], None], most: int = BATCH_BYTES) -> Iterator[BatchPacker]:
        """Split these pages into batches for sending, and yield for each a function that reads its pages into
        a send buffer.

        :param count: called for each batch with the bytes that were read, and the bytes that are sent.
        :param most: the size of the send buffer.
        """
        step = pages_in_batch(most)
        for index in range(0, len(self.addresses), step):
            yield partial(self._pack, self.addresses[index : index + step], count)

    def _pack(self, addresses: UInt64Array, count: Callable[[int, int], None], buffer: memoryview) -> int:
        """Read the pages into a batch, in one C call without the GIL. Return the batch's size."""
        packed_addresses = addresses.tobytes()
        body = page_batch_body(buffer, len(addresses))
        gathered = _Gathered()
        zeros = None if self.zeros is None else ctypes.create_string_buffer(len(packed_addresses))
        target = ctypes.byref(ctypes.c_char.from_buffer(body))
        error = _gather(
            self.pid, self.exclusive, PAGE_SIZE, packed_addresses, len(addresses), zeros, target, gathered
        )
        if error:
            why = "the process has died" if error == errno.ESRCH else os.strerror(error)
            raise MemoryUnreadableError(pid=self.pid, address=gathered.unreadable, why=why)
        if self.zeros is not None and zeros:
            zero_count = len(addresses) - gathered.pages
            if zero_count > 0:
                self.zeros.append(np.frombuffer(zeros.raw, np.uint64, zero_count))
        count(len(addresses) * PAGE_SIZE, gathered.pages * PAGE_SIZE)
        return finish_page_batch(buffer, self.ns_pid, gathered.pages * PAGE_SIZE, gathered.runs)


def interleaved(
    sets: Sequence[PageSet], count: Callable[[int, int], None], most: int
) -> Iterator[BatchPacker]:
    """Yield the batches of all sets in turn, so that all ranks are read and written at the same time. The
    kernel locks each process's memory separately, and ranks lie on different NUMA nodes.

    The other parameters are those of :meth:`PageSet.batches`. Few pages get smaller batches than `most`, or
    they would not spread over all connections.
    """
    size = min(most, max(BATCH_BYTES, sum(pages.bytes for pages in sets) // _FEWEST_BATCHES))
    turns = deque(pages.batches(count, size) for pages in sets)
    while turns:
        batches = turns.popleft()
        batch = next(batches, None)
        if batch:
            turns.append(batches)
            yield batch
