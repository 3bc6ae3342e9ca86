"""Estimates how much of its memory a job rewrites while a take reads it. Each such page costs a copy.

Two things tell: what the shadows of the tree's latest takes have cost, and which of some pages change while
we watch. Neither is a proof. A job may write what a page holds already, or may be in a quiet phase. The take
then drops its shadows in time (memory/shadows/memory_watch.py), and the next one knows better.
"""

from __future__ import annotations

import time
import zlib
from contextlib import closing, suppress

from cw_snapshot.snapshot.files.node_memory import NodeFactCache
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.snapshot.preflight.prediction.tree_size import is_anonymous

_SAMPLES = 1024
_WATCH_SECONDS = 0.5
_SAFETY_FACTOR = 2
_REMEMBERED_TAKES = 3
_measurements = NodeFactCache("rewrites", most_values=1024)


def expected_bytes(tree: Tree, private_bytes: int) -> int:
    """Return how many of a running tree's `private_bytes` it is expected to rewrite. Takes half a second."""
    measured = max(_measured(tree), default=0)
    if _SAFETY_FACTOR * measured < private_bytes:
        measured = max(measured, round(private_bytes * _changing_share(tree, private_bytes)))
    return min(private_bytes, _SAFETY_FACTOR * measured)


def remember(tree: Tree, rewritten_bytes: int) -> None:
    """Note what the shadows of a take have cost while the job ran."""
    with suppress(ProcessGoneError):
        latest = [*_measured(tree), rewritten_bytes][-_REMEMBERED_TAKES:]
        _measurements.write(_name_of(tree), " ".join(map(str, latest)).encode())


def _name_of(tree: Tree) -> str:
    return f"{tree.root.pid}-{procfs.read_stat(tree.root.pid).starttime}"


def _measured(tree: Tree) -> list[int]:
    return [int(word) for word in _measurements.read(_name_of(tree)).split()]


def _changing_share(tree: Tree, private_bytes: int) -> float:
    step = (max(1, private_bytes // PAGE_SIZE // _SAMPLES) | 1) * PAGE_SIZE  # odd, to avoid aliasing
    addresses = {pid: _sampled_addresses(pid, step) for pid in tree.living_pids}
    before = _checksums(addresses)
    time.sleep(_WATCH_SECONDS)
    after = _checksums(addresses)
    changed_count = sum(checksum != after.get(page, checksum) for page, checksum in before.items())
    # A page that forked processes share is sampled once for each, so the divisor is not the samples' number.
    return min(1.0, changed_count * step / private_bytes)


def _sampled_addresses(pid: int, step: int) -> list[int]:
    """Only pages that the process has are sampled. To read any other would give it one."""
    addresses: list[int] = []
    with suppress(ProcessGoneError, OSError), Pagemap(pid) as pagemap:
        for mapping in filter(is_anonymous, procfs.mappings(pid)):
            for start, size in pagemap.private_pages(mapping.start, mapping.end):
                addresses += range(start + -start % step, start + size, step)
    return addresses


def _checksums(addresses: dict[int, list[int]]) -> dict[tuple[int, int], int]:
    checksums = {}
    page = memoryview(bytearray(PAGE_SIZE))
    for pid, own_addresses in addresses.items():
        with suppress(OSError), closing(ProcessMemory(pid)) as memory:  # it has exited
            for address in own_addresses:
                with suppress(OSError):  # the page is unmapped by now
                    memory.read_into(address, page)
                    checksums[pid, address] = zlib.crc32(page)
    return checksums
