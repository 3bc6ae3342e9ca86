"""Searches a running job's memory for the random names of temporary files and folders.

Nothing else distinguishes the job's own from those of its user's other jobs.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import suppress

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap

BUDGET_BYTES = 1 << 30
"""The limit on the work of searching a job's memory for the names of temporary folders, counted as bytes
searched times the number of searches in them. This much takes about half a second.
"""
_PREFIX_BYTES = 6
"""Names that begin alike for this long are looked for only where that beginning occurs."""
_PIECE_BYTES = 1 << 20
_SCAN_BYTES = 1 << 30
"""How many bytes of a process's address space are looked up in /proc/PID/pagemap at a time, to find the pages
that it has written.
"""
_SCAN_COST = 512
"""How many bytes of address space one byte of /proc/PID/pagemap describes: it has 8 bytes for each page of 4
KiB. Reading the pagemap counts toward the limit on the search of a job's memory at this rate.
"""
_NAME_MAX = 255


def search(
    pids: Collection[int], names: Collection[str], budget: int = BUDGET_BYTES
) -> tuple[set[str], bool]:
    """Search the private memory of these processes for `names`, the names of temporary folders. Returns those
    that occur, and whether the search was complete; it stops when `budget` is spent.

    Small mappings are searched first, since strings are there, and large ones hold tensors.
    """
    wanted, found, complete = {os.fsencode(name) for name in names}, set[str](), bool(pids)
    mappings: list[tuple[int, int, int]] = []
    for pid in pids if wanted else ():
        with suppress(procfs.ProcessGoneError):
            mappings += [(m.size, pid, m.start) for m in procfs.mappings(pid) if m.private and "w" in m.perms]
    for size, pid, start in sorted(mappings):
        try:
            for cost, piece in _pieces(pid, start, start + size):
                prefixes = {name[:_PREFIX_BYTES] for name in wanted}
                if (budget := budget - cost * len(prefixes)) < 0:
                    return found, False
                here = {name for prefix in prefixes for name in _beginning_with(prefix, wanted, piece)}
                found.update(map(os.fsdecode, here))
                if not (wanted := wanted - here):
                    return found, True
        except (OSError, procfs.ProcessGoneError):  # the job is running, and may unmap memory or exit
            complete = False
    return found, complete


def _beginning_with(prefix: bytes, names: Collection[bytes], piece: bytes) -> list[bytes]:
    """Return those of the names with this prefix that occur in a piece of memory."""
    if (first := piece.find(prefix)) < 0:
        return []
    end = piece.rfind(prefix) + _NAME_MAX
    return [name for name in names if name.startswith(prefix) and piece.find(name, first, end) >= 0]


def _pieces(pid: int, start: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield the contents of the pages that a process has written in an address range, in overlapping pieces,
    each with the bytes to charge to the search's budget. No other page is faulted in.
    """
    with Pagemap(pid) as pagemap, (procfs.PROC / str(pid) / "mem").open("rb", buffering=0) as memory:
        for low in range(start, end, _SCAN_BYTES):
            high = min(end, low + _SCAN_BYTES)
            yield (high - low) // _SCAN_COST, b""
            for first, size in pagemap.private_pages(low, high):
                for at in range(first, first + size, _PIECE_BYTES):
                    count = min(_PIECE_BYTES + _NAME_MAX, first + size - at)
                    yield count, os.pread(memory.fileno(), count, at)
