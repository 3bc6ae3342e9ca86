"""Measuring the sizes of a running tree that determine the cost of a take.

Cheap: 1 ms per GiB of memory and 3 ms for each process. Nothing here walks page tables for the
kernel's statistics, as smaps does (15-25 ms per GiB of small pages).
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cw_snapshot.snapshot.files import contents as carried_files
from cw_snapshot.snapshot.files.libraries.budget import BUDGET
from cw_snapshot.snapshot.files.libraries.take import predicted_copies
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap, supported_categories
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, Mapping, OpenDescriptor, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree, TreeGoneError, find
from cw_snapshot.snapshot.network.socket_peers import tcp_connections
from cw_snapshot.snapshot.preflight.prediction import nccl_zeros
from cw_snapshot.snapshot.preflight.prediction.predict import ForkSize, TreeSize

HUGE_BYTES = PAGE_SIZE * (PAGE_SIZE // 8)
"""The size of a huge page, which replaces one page table: 2 MiB with pages of 4 KiB."""
_SAMPLES = 4096
"""How many pages we sample to estimate what fraction of their private memory a tree's processes still share
after a fork. Each sample costs 2 µs. A fraction of one half is estimated within 2 % (the standard error of
4096 draws is 0.8 %).
"""
_BUSY_SECONDS = 0.06
"""The shortest interval, in seconds, over which we measure the job's CPU use. CPU time is counted in 10 ms
ticks, so a shorter one says little.
"""
_KERNELS = ("[vdso", "[vvar", "[vsyscall")
_GONE = (ProcessGoneError, PermissionError)

Identity = tuple[int, int]
"""The device and inode numbers of a file."""


@dataclass(slots=True)
class _TreeTotals:
    """The running totals of memory and other sizes over those processes of a tree that have been inspected so
    far.
    """

    processes: int = 0
    threads: int = 0
    descriptors: int = 0
    mappings: int = 0
    queues: int = 0
    page_table_bytes: int = 0
    reserved_bytes: int = 0
    private_bytes: int = 0
    """The private memory of all processes. A page that several share after a fork counts once for each."""
    hugetlb_bytes: int = 0
    forks: list[ForkSize] = field(default_factory=list)
    sockets: set[int] = field(default_factory=set)
    shared: dict[Identity, int] = field(default_factory=dict)
    nccl_zero_bytes: int = 0
    carried: dict[Identity, int] = field(default_factory=dict)
    anonymous: dict[int, list[Mapping]] = field(default_factory=dict)
    mapped: dict[int, list[Mapping]] = field(default_factory=dict)


def read(tree: Tree, library_bytes: int = BUDGET) -> TreeSize:
    """Measure the sizes of a running tree that determine the cost of a take. Processes that exit meanwhile
    are left out.

    :param library_bytes: the budget for copies of mapped libraries.
    """
    sums = _TreeTotals()
    begun = time.monotonic()
    cpu = _cpu_seconds(tree)
    for member in tree.living:
        with suppress(*_GONE):
            _add(sums, member.pid)
    try:
        connections = sum(1 for c in tcp_connections(tree.root.pid) if c.inode in sums.sockets)
    except ProcessGoneError:
        connections = 0
    libraries = predicted_copies(sums.mapped, library_bytes)
    # CPU time is counted in 10 ms ticks, so a shorter interval says nothing.
    time.sleep(max(0.0, begun + _BUSY_SECONDS - time.monotonic()))
    passed = time.monotonic() - begun
    return TreeSize(
        processes=sums.processes,
        threads=sums.threads,
        descriptors=sums.descriptors,
        connections=connections,
        mappings=sums.mappings,
        queues=sums.queues,
        forks=tuple(sums.forks),
        private_bytes=round(sums.private_bytes * _unique_share(sums)),
        shared_bytes=sum(size for identity, size in sums.shared.items() if identity not in sums.carried),
        carried_bytes=sum(sums.carried.values()) + sums.hugetlb_bytes,
        nccl_zero_bytes=sums.nccl_zero_bytes,
        library_bytes=sum(library.size for library in libraries),
        reserved_bytes=sums.reserved_bytes,
        page_table_bytes=sums.page_table_bytes,
        busy=min(1.0, max(0.0, (_cpu_seconds(tree) - cpu) / (passed * len(os.sched_getaffinity(0))))),
    )


def count_sockets(root: int) -> int:
    """Return how many sockets the processes of a tree hold."""
    held: set[str] = set()
    with suppress(TreeGoneError):
        for member in find(root).living:
            with suppress(*_GONE):
                held.update(
                    d.target for d in procfs.descriptors(member.pid) if d.target.startswith("socket:[")
                )
    return len(held)


def _cpu_seconds(tree: Tree) -> float:
    """Return the CPU time that a tree's processes have used so far."""
    total = 0.0
    for member in tree.living:
        with suppress(ProcessGoneError):
            total += procfs.read_stat(member.pid).cpu_seconds
    return total


def _add(sums: _TreeTotals, pid: int) -> None:
    status = procfs.status(pid)
    descriptors = procfs.descriptors(pid)
    mappings = procfs.mappings(pid)
    anonymous = [m for m in mappings if is_anonymous(m)]
    private = _bytes(status, "RssAnon") + _bytes(status, "VmSwap")
    huge = _huge_bytes(pid, anonymous)
    fork = ForkSize(
        small_pages=max(0, private - huge) // PAGE_SIZE,
        huge_pages=huge // HUGE_BYTES,
        pid=pid,
        # Pinned shared memory is not copied, but VmPin does not separate it from private memory.
        pinned_bytes=min(_bytes(status, "VmPin"), private),
    )
    for link, seen in _copied_by_criu(pid, descriptors, mappings):
        identity = (seen.st_dev, seen.st_ino)
        if identity not in sums.shared:
            zeros = nccl_zeros.zero_bytes(link, seen)
            sums.shared[identity] = 512 * seen.st_blocks - zeros
            sums.nccl_zero_bytes += zeros
    found = carried_files.writable_tmpfs_files(pid, descriptors, mappings)
    sums.carried |= {file.identity: file.stored_bytes for file in found}
    hugetlb = sum(m.size for m in mappings if m.private and m.name.startswith("/anon_hugepage"))
    sums.hugetlb_bytes += min(hugetlb, _bytes(status, "HugetlbPages"))
    sums.sockets |= {int(d.target[8:-1]) for d in descriptors if d.target.startswith("socket:[")}
    sums.anonymous[pid], sums.mapped[pid] = anonymous, mappings
    sums.forks.append(fork)
    sums.processes += 1
    sums.threads += int(status.get("Threads", "1"))
    sums.descriptors += len(descriptors)
    sums.mappings += len(mappings)
    sums.queues += sum(d.target.startswith(("pipe:", "socket:")) for d in descriptors)
    sums.page_table_bytes += _bytes(status, "VmPTE")
    if not supported_categories():
        sums.reserved_bytes += sum(m.size for m in mappings if m.private)
    sums.private_bytes += private


def is_anonymous(mapping: Mapping) -> bool:
    """Return whether a mapping is private memory without a file, which can be on huge pages."""
    return mapping.private and not mapping.inode and not mapping.name.startswith(_KERNELS)


def _bytes(status: dict[str, str], name: str) -> int:
    return int(status.get(name, "0 kB").split()[0]) * 1024


def _huge_bytes(pid: int, anonymous: Sequence[Mapping]) -> int:
    with Pagemap(pid) as pagemap:
        found = 0
        for mapping in anonymous:
            if mapping.size >= HUGE_BYTES:
                runs = pagemap.huge_pages(mapping.start, mapping.end)
                if runs is None:  # before 6.7
                    return procfs.anonymous_huge_bytes(pid)
                found += sum(size for _, size in runs)
        return found


def _copied_by_criu(
    pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]
) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the link in /proc and the status of what criu copies in the pause: shared anonymous memory,
    memfds and deleted files.
    """
    base = procfs.PROC / str(pid)
    paths = [base / "map_files" / f"{m.start:x}-{m.end:x}" for m in mappings if not m.private and m.inode] + [
        base / "fd" / str(d.fd) for d in descriptors if d.target.endswith(" (deleted)")
    ]
    for path in paths:
        try:
            seen = path.stat()
        except OSError:  # closed or unmapped meanwhile
            continue
        if not seen.st_nlink and stat.S_ISREG(seen.st_mode):
            yield path, seen


def _unique_share(sums: _TreeTotals) -> float:
    """Return the fraction of the processes' summed private memory that remains when a page shared after a
    fork counts only once. Forked processes have such pages at the same addresses, so we sample every n-th
    address in all of them and compare the physical frames.
    """
    if sums.processes < 2 or not sums.private_bytes:
        return 1.0
    step = max(1, sums.private_bytes // PAGE_SIZE // _SAMPLES) | 1  # odd, to avoid aliasing
    seen = 0
    frames = set[int]()
    for pid, mappings in sums.anonymous.items():
        with suppress(*_GONE), Pagemap(pid) as pagemap:
            for mapping in mappings:
                found = pagemap.sampled_frames(mapping.start, mapping.end, step)
                seen += len(found)
                frames |= set(found)
    return len(frames) / seen if seen else 1.0
