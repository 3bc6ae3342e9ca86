"""Which pages of a process have content of their own: PAGEMAP_SCAN, or the pagemap file before
kernel 6.7.

Source: Documentation/admin-guide/mm/pagemap.rst; the categories are those that criu asks for in
criu/pagemap-cache.c, so that exactly the pages which criu would have written are found.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import struct
from collections.abc import Callable, Iterable
from functools import cache
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, ProcessGoneError, has_ended

_PAGEMAP_SCAN = 0xC0606610
_ARG = struct.Struct("<12Q")
"""struct pm_scan_arg (linux/fs.h)."""
_WALK_END_INDEX = 4
_ENTRY = struct.Struct("<Q")

_IS_FILE = 1 << 2
_IS_PRESENT = 1 << 3
_IS_SWAPPED = 1 << 4
_IS_PFNZERO = 1 << 5
_IS_HUGE = 1 << 6
_IS_GUARD = 1 << 8
"""The PAGEMAP_SCAN category of guard regions (MADV_GUARD_INSTALL), since Linux 6.15. They are reported as
swapped, and can't be read.
"""

_REGIONS = 32768
"""How many address ranges one PAGEMAP_SCAN call may return, 24 bytes each; the same number as criu uses."""

_PM_PRESENT = 1 << 63
_PM_SWAPPED = 1 << 62
_PM_FILE = 1 << 61
_PM_GUARD = 1 << 58
"""The bit of a guard region in the pagemap file, since Linux 6.15."""
_PM_EXCLUSIVE = 1 << 56
_PM_FRAME = (1 << 55) - 1
"""The bits of a /proc/PID/pagemap entry that hold a present page's frame number. They read as 0 without
CAP_SYS_ADMIN.
"""
_FALLBACK_PAGES = 1 << 17
"""Pages read from the pagemap file at once, 8 bytes each."""
_NEARBY_PAGES = 512
_BATCH_PAGES = 1 << 14

Entries = npt.NDArray[np.uint64]
"""Entries of the pagemap file, one per page."""

Runs = list[tuple[int, int]]
"""Ranges of pages as (start address, bytes), ascending."""


def _ioctl(
    fd: int, start: int, end: int, vector: npt.NDArray[np.uint64], excluded: int, wanted: int
) -> tuple[int, int]:
    """Call the PAGEMAP_SCAN ioctl once. Return the number of address ranges that it wrote to `vector`, and
    the address from which to continue the scan.

    The kernel's own `walk_end` can be too low: it collects 512 ranges at a time, and after the last of
    several such rounds still reports where the round before ended (fs/proc/task_mmu.c, do_pagemap_scan). So
    we use the end of the last range if that is higher.
    """
    arg = bytearray(
        _ARG.pack(
            _ARG.size,
            0,  # flags
            start,
            end,
            0,  # walk_end, which the kernel sets
            vector.ctypes.data,
            len(vector),
            0,  # max_pages: no limit
            excluded,  # category_inverted, and
            excluded,  # category_mask: a page must have none of these categories
            wanted,  # category_anyof_mask: it must have at least one of these
            wanted,  # return_mask
        )
    )
    count = fcntl.ioctl(fd, _PAGEMAP_SCAN, arg, True)
    last_range_end = int(vector[count - 1, 1]) if count else 0
    return count, max(_ARG.unpack(arg)[_WALK_END_INDEX], last_range_end)


def scan_is_switched_off() -> bool:
    """Return whether a test makes us and criu work without PAGEMAP_SCAN, as before Linux 6.7."""
    return bool(os.environ.get("CW_SNAPSHOT_TEST_NO_PAGEMAP_SCAN"))


@cache
def supported_categories() -> int:
    """Return the PAGEMAP_SCAN categories that we use and this kernel knows; 0 without PAGEMAP_SCAN."""
    if scan_is_switched_off():
        return 0
    vector = np.empty((1, 3), np.uint64)
    page = ctypes.create_string_buffer(2 * PAGE_SIZE)
    # Round up to the first whole page of the buffer.
    start = -(-ctypes.addressof(page) // PAGE_SIZE) * PAGE_SIZE
    basic_categories = _IS_FILE | _IS_PRESENT | _IS_SWAPPED | _IS_PFNZERO
    fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
    try:
        for categories in (basic_categories | _IS_GUARD, basic_categories):
            try:
                excluded = (categories & _IS_GUARD) | _IS_FILE
                _ioctl(fd, start, start + PAGE_SIZE, vector, excluded, _IS_PRESENT)
                return categories
            except OSError as error:
                # EINVAL: the kernel does not know a category. ENOTTY: it does not know the ioctl.
                if error.errno not in (errno.EINVAL, errno.ENOTTY):
                    raise
        return 0
    finally:
        os.close(fd)


def scan_finds_guards() -> bool:
    """Return whether this kernel's PAGEMAP_SCAN ioctl reports guard regions (MADV_GUARD_INSTALL). If not,
    criu can't find them, since it knows no other way (criu/mem.c, collect_madv_guards).
    """
    return bool(supported_categories() & _IS_GUARD)


@cache
def _zero_frame() -> int:
    """Return the frame number of the kernel's zero page, which backs anonymous memory that was read but never
    written; 0 without CAP_SYS_ADMIN. The huge zero page needs no such lookup, because /proc/PID/pagemap marks
    it as a file's page.
    """
    untouched = mmap.mmap(-1, PAGE_SIZE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    _ = untouched[0]  # the read maps the zero page
    address = ctypes.addressof(ctypes.c_char.from_buffer(untouched))
    with Pagemap(os.getpid()) as pagemap:
        return int(pagemap.frames([(address, PAGE_SIZE)])[0])


def _merged(regions: npt.NDArray[np.uint64]) -> Runs:
    """Merge the adjacent ones among the address ranges that PAGEMAP_SCAN has returned."""
    if not len(regions):
        return []
    starts = regions[:, 0]
    ends = regions[:, 1]
    begins_run = np.ones(len(regions), bool)
    begins_run[1:] = starts[1:] != ends[:-1]
    # A range ends a run if the next range begins one.
    ends_run = np.roll(begins_run, -1)
    ends_run[-1] = True
    run_starts = starts[begins_run]
    run_sizes = ends[ends_run] - run_starts
    return list(zip(run_starts.tolist(), run_sizes.tolist(), strict=True))


def join(runs: Iterable[tuple[int, int]]) -> Runs:
    """Merge adjacent (start, bytes) ranges; they must be ascending and disjoint."""
    joined: Runs = []
    for start, size in runs:
        if joined:
            last_start, last_size = joined[-1]
            if last_start + last_size == start:
                joined[-1] = (last_start, last_size + size)
                continue
        joined.append((start, size))
    return joined


def runs_of(addresses: npt.NDArray[np.uint64]) -> Runs:
    """Merge ascending page addresses into (start, bytes) runs."""
    return _merged(np.stack([addresses, addresses + np.uint64(PAGE_SIZE)], axis=1))


def addresses_of(runs: Runs) -> npt.NDArray[np.uint64]:
    """Return the address of every page in some (start, bytes) ranges."""
    if not runs:
        return np.empty(0, np.uint64)
    starts, sizes = np.array(runs, np.uint64).T
    counts = (sizes // np.uint64(PAGE_SIZE)).astype(np.int64)
    pages_before_run = np.repeat(np.cumsum(counts) - counts, counts)
    index_in_run = (np.arange(counts.sum()) - pages_before_run).astype(np.uint64)
    addresses: npt.NDArray[np.uint64] = np.repeat(starts, counts) + index_in_run * np.uint64(PAGE_SIZE)
    return addresses


class Pagemap:
    """Reads /proc/PID/pagemap of one process, to learn which of its pages are present, private or shared, and
    in which physical frames.

    :param use_scan: if False, read the file's entries instead of using the PAGEMAP_SCAN ioctl, as on kernels
        before 6.7.
    """

    def __init__(self, pid: int, *, use_scan: bool = True) -> None:
        self._pid = pid
        try:
            self._fd = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
        except (FileNotFoundError, ProcessLookupError) as error:  # ESRCH: a zombie has no memory
            raise ProcessGoneError(pid=pid) from error
        except PermissionError as error:  # the files of a zombie belong to root
            if has_ended(pid):
                raise ProcessGoneError(pid=pid) from error
            raise
        self._categories = supported_categories() if use_scan else 0
        """The page categories that PAGEMAP_SCAN knows here; 0 means that we read the file instead."""
        self._vector = np.empty((_REGIONS, 3), np.uint64)

    def close(self) -> None:
        os.close(self._fd)

    def __enter__(self) -> Pagemap:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def private_pages(self, start: int, end: int) -> Runs:
        """Return the (start, bytes) ranges of the pages between two addresses that have content of their own,
        in memory or in swap: anonymous pages, and written pages of private file mappings. Pages that were
        never written, and guard regions, are left out.
        """
        if not self._categories:
            return self._from_file(start, end, _is_private)
        excluded = _IS_FILE | _IS_PFNZERO | (self._categories & _IS_GUARD)
        return self._scan(start, end, excluded, _IS_PRESENT | _IS_SWAPPED)

    def guards(self, start: int, end: int) -> Runs:
        """Return the guard regions (MADV_GUARD_INSTALL); none on a kernel without them."""
        if self._categories:
            return self._scan(start, end, 0, _IS_GUARD) if self._categories & _IS_GUARD else []
        return self._from_file(start, end, lambda entries: entries & np.uint64(_PM_GUARD) != 0)

    def huge_pages(self, start: int, end: int) -> Runs | None:
        """Return the (start, bytes) ranges that are on huge pages; None without PAGEMAP_SCAN. It takes 0.7 ms
        per GiB of small pages, where reading smaps_rollup takes 15 to 25 ms.
        """
        if not self._categories:
            return None
        return self._scan(start, end, 0, _IS_HUGE)

    def own_pages(self, start: int, end: int) -> npt.NDArray[np.bool_]:
        """Return for each page whether it is present and no other process has it (bit 56, since Linux 4.2;
        Documentation/admin-guide/mm/pagemap.rst).
        """
        pages = (end - start) // PAGE_SIZE
        entries = np.empty(pages, np.uint64)
        if os.preadv(self._fd, [entries.view(np.uint8).data], start // PAGE_SIZE * 8) < 8 * pages:
            raise ProcessGoneError(pid=self._pid)
        required_bits = np.uint64(_PM_PRESENT | _PM_EXCLUSIVE)
        is_exclusive: npt.NDArray[np.bool_] = (entries & required_bits) == required_bits
        return is_exclusive

    def frames(self, runs: Runs) -> npt.NDArray[np.uint64]:
        """Return the frame number of every page in `runs`; 0 for a page that has none, as in swap."""
        entries = np.empty(sum(size for _, size in runs) // PAGE_SIZE, np.uint64)
        pages_read = 0
        for start, size in runs:
            pages = size // PAGE_SIZE
            buffer = entries[pages_read : pages_read + pages].view(np.uint8).data
            if os.preadv(self._fd, [buffer], start // PAGE_SIZE * 8) < len(buffer):
                raise ProcessGoneError(pid=self._pid)
            pages_read += pages
        present = (entries & np.uint64(_PM_PRESENT)) != 0
        frames: npt.NDArray[np.uint64] = np.where(present, entries & np.uint64(_PM_FRAME), np.uint64(0))
        return frames

    def shared_frames(self, addresses: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
        """Return the physical frame number of the page at each of these ascending addresses, if that page is
        present and mapped more than once, as after a fork; else 0. The entries of nearby pages are read in
        one system call.
        """
        pages = addresses.view(np.int64) // PAGE_SIZE
        frames = np.empty(len(pages), np.uint64)
        gaps = np.flatnonzero(np.diff(pages) > _NEARBY_PAGES) + 1
        # One read ends at a wide gap, or when it has a full batch of pages.
        boundaries = sorted({*range(0, len(pages), _BATCH_PAGES), *gaps.tolist(), len(pages)})
        for begin, end in pairwise(boundaries):
            first = int(pages[begin])
            entries = np.empty(int(pages[end - 1]) - first + 1, np.uint64)
            if os.preadv(self._fd, [entries.view(np.uint8).data], first * 8) < entries.nbytes:
                raise ProcessGoneError(pid=self._pid)
            # Drop the entries of the pages in between, which nobody asked for.
            if len(entries) > end - begin:
                entries = entries[pages[begin:end] - first]
            shared = entries & np.uint64(_PM_PRESENT | _PM_EXCLUSIVE) == np.uint64(_PM_PRESENT)
            frames[begin:end] = (entries & np.uint64(_PM_FRAME)) * shared
        return frames

    def sampled_frames(self, start: int, end: int, step: int) -> list[int]:
        """Return the frame numbers of the present private pages whose page number is a multiple of `step`."""
        frames = []
        for begin, size in self.private_pages(start, end):
            # The run's first page number, rounded up to a multiple of `step`.
            first = -(begin // PAGE_SIZE // -step) * step
            for page in range(first, (begin + size) // PAGE_SIZE, step):
                (entry,) = _ENTRY.unpack(os.pread(self._fd, 8, page * 8) or bytes(8))
                if entry & _PM_PRESENT and entry & _PM_FRAME:
                    frames.append(entry & _PM_FRAME)
        return frames

    def _scan(self, start: int, end: int, excluded: int, wanted: int) -> Runs:
        runs: Runs = []
        while start < end:
            try:
                count, start = _ioctl(self._fd, start, end, self._vector, excluded, wanted)
            except OSError as error:
                if error.errno == errno.ESRCH:
                    raise ProcessGoneError(pid=self._pid) from error
                raise
            runs += _merged(self._vector[:count])
        return join(runs)

    def _from_file(self, start: int, end: int, wanted: Callable[[Entries], npt.NDArray[np.bool_]]) -> Runs:
        runs: Runs = []
        while start < end:
            pages = min((end - start) // PAGE_SIZE, _FALLBACK_PAGES)
            raw_entries = os.pread(self._fd, pages * 8, start // PAGE_SIZE * 8)
            if len(raw_entries) < pages * 8:
                raise ProcessGoneError(pid=self._pid)
            page_indices = np.flatnonzero(wanted(np.frombuffer(raw_entries, np.uint64)))
            runs += runs_of(start + page_indices.astype(np.uint64) * np.uint64(PAGE_SIZE))
            start += pages * PAGE_SIZE
        return join(runs)


def _is_private(entries: Entries) -> npt.NDArray[np.bool_]:
    """Return a mask of the entries of /proc/PID/pagemap whose pages have content of their own: not a file's
    page, the zero page or a guard region.
    """
    present = entries & np.uint64(_PM_PRESENT) != 0
    swapped = entries & np.uint64(_PM_SWAPPED) != 0
    file_or_guard = entries & np.uint64(_PM_FILE | _PM_GUARD) != 0
    zero = np.uint64(_zero_frame())
    untouched = present & (zero != 0) & (entries & np.uint64(_PM_FRAME) == zero)
    private: npt.NDArray[np.bool_] = (present | swapped) & ~file_or_guard & ~untouched
    return private
