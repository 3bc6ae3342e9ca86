"""Measuring the sizes of a running tree that determine the cost of a take.

Cheap: 1 ms per GiB of memory and 3 ms for each process. Nothing here walks page tables for the
kernel's statistics, as smaps does (15-25 ms per GiB of small pages).

- Page tables: a fork copies those of private memory with pages of its own, not those of shared memory. VmPTE
  counts both alike, so it is not used. Before Linux 6.7, huge pages are found by smaps_rollup instead of
  PAGEMAP_SCAN.
- A busy job is recognized by its CPU time, sampled for 60 ms.
- Shared memory: every object counts once, by device and inode, with the bytes it has, however many ranks map
  it. Zeros in NCCL's files are estimated from 32 blocks of each file. They cost only a read, and no room in
  the images.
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
_KERNEL_MAPPINGS = ("[vdso", "[vvar", "[vsyscall")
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
    """The bytes of each shared memory object or deleted file, which criu copies in the pause."""
    nccl_zero_bytes: int = 0
    carried: dict[Identity, int] = field(default_factory=dict)
    """The bytes of each writable file on a tmpfs, which we copy in the pause ourselves."""
    anonymous: dict[int, list[Mapping]] = field(default_factory=dict)
    """By pid, the private mappings without a file. `mapped` has all mappings."""
    mapped: dict[int, list[Mapping]] = field(default_factory=dict)


def read(tree: Tree, library_bytes: int = BUDGET) -> TreeSize:
    """Measure the sizes of a running tree that determine the cost of a take. Processes that exit meanwhile
    are left out.

    :param library_bytes: the budget for copies of mapped libraries.
    """
    totals = _TreeTotals()
    start = time.monotonic()
    cpu_before = _cpu_seconds(tree)
    for member in tree.living:
        with suppress(*_GONE):
            _add(totals, member.pid)
    try:
        connections = sum(
            1 for connection in tcp_connections(tree.root.pid) if connection.inode in totals.sockets
        )
    except ProcessGoneError:
        connections = 0
    libraries = predicted_copies(totals.mapped, library_bytes)
    # CPU time is counted in 10 ms ticks, so a shorter interval says nothing.
    time.sleep(max(0.0, start + _BUSY_SECONDS - time.monotonic()))
    elapsed = time.monotonic() - start
    return TreeSize(
        processes=totals.processes,
        threads=totals.threads,
        descriptors=totals.descriptors,
        connections=connections,
        mappings=totals.mappings,
        queues=totals.queues,
        forks=tuple(totals.forks),
        private_bytes=round(totals.private_bytes * _unique_share(totals)),
        shared_bytes=sum(size for identity, size in totals.shared.items() if identity not in totals.carried),
        carried_bytes=sum(totals.carried.values()) + totals.hugetlb_bytes,
        nccl_zero_bytes=totals.nccl_zero_bytes,
        library_bytes=sum(library.size for library in libraries),
        reserved_bytes=totals.reserved_bytes,
        page_table_bytes=totals.page_table_bytes,
        busy=min(1.0, max(0.0, (_cpu_seconds(tree) - cpu_before) / (elapsed * len(os.sched_getaffinity(0))))),
    )


def count_sockets(root: int) -> int:
    """Return how many sockets the processes of a tree hold."""
    sockets: set[str] = set()
    with suppress(TreeGoneError):
        for member in find(root).living:
            with suppress(*_GONE):
                sockets.update(
                    descriptor.target
                    for descriptor in procfs.descriptors(member.pid)
                    if descriptor.target.startswith("socket:[")
                )
    return len(sockets)


def _cpu_seconds(tree: Tree) -> float:
    """Return the CPU time that a tree's processes have used so far."""
    total = 0.0
    for member in tree.living:
        with suppress(ProcessGoneError):
            total += procfs.read_stat(member.pid).cpu_seconds
    return total


def _add(totals: _TreeTotals, pid: int) -> None:
    status = procfs.status(pid)
    descriptors = procfs.descriptors(pid)
    mappings = procfs.mappings(pid)
    anonymous = [mapping for mapping in mappings if is_anonymous(mapping)]
    private = _bytes(status, "RssAnon") + _bytes(status, "VmSwap")
    huge = _huge_bytes(pid, anonymous)
    fork = ForkSize(
        small_pages=max(0, private - huge) // PAGE_SIZE,
        huge_pages=huge // HUGE_BYTES,
        pid=pid,
        # Pinned shared memory is not copied, but VmPin does not separate it from private memory.
        pinned_bytes=min(_bytes(status, "VmPin"), private),
    )

    for link, file_stat in _copied_by_criu(pid, descriptors, mappings):
        identity = (file_stat.st_dev, file_stat.st_ino)
        if identity not in totals.shared:
            zeros = nccl_zeros.zero_bytes(link, file_stat)
            totals.shared[identity] = 512 * file_stat.st_blocks - zeros
            totals.nccl_zero_bytes += zeros
    tmpfs_files = carried_files.writable_tmpfs_files(pid, descriptors, mappings)
    totals.carried |= {file.identity: file.stored_bytes for file in tmpfs_files}
    hugetlb = sum(
        mapping.size for mapping in mappings if mapping.private and mapping.name.startswith("/anon_hugepage")
    )
    totals.hugetlb_bytes += min(hugetlb, _bytes(status, "HugetlbPages"))
    totals.sockets |= {
        int(descriptor.target.removeprefix("socket:[").removesuffix("]"))
        for descriptor in descriptors
        if descriptor.target.startswith("socket:[")
    }

    totals.anonymous[pid] = anonymous
    totals.mapped[pid] = mappings
    totals.forks.append(fork)
    totals.processes += 1
    totals.threads += int(status.get("Threads", "1"))
    totals.descriptors += len(descriptors)
    totals.mappings += len(mappings)
    totals.queues += sum(descriptor.target.startswith(("pipe:", "socket:")) for descriptor in descriptors)
    totals.page_table_bytes += _bytes(status, "VmPTE")
    has_pagemap_scan = bool(supported_categories())
    if not has_pagemap_scan:  # then criu checks every page of these mappings, present or not
        totals.reserved_bytes += sum(mapping.size for mapping in mappings if mapping.private)
    totals.private_bytes += private


def is_anonymous(mapping: Mapping) -> bool:
    """Return whether a mapping is private memory without a file, which can be on huge pages."""
    return mapping.private and not mapping.inode and not mapping.name.startswith(_KERNEL_MAPPINGS)


def _bytes(status: dict[str, str], name: str) -> int:
    return int(status.get(name, "0 kB").split()[0]) * 1024


def _huge_bytes(pid: int, anonymous: Sequence[Mapping]) -> int:
    with Pagemap(pid) as pagemap:
        total = 0
        for mapping in anonymous:
            if mapping.size >= HUGE_BYTES:
                runs = pagemap.huge_pages(mapping.start, mapping.end)
                if runs is None:  # before 6.7
                    return procfs.anonymous_huge_bytes(pid)
                total += sum(size for _, size in runs)
        return total


def _copied_by_criu(
    pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]
) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the link in /proc and the status of what criu copies in the pause: shared anonymous memory,
    memfds and deleted files.
    """
    base = procfs.PROC / str(pid)
    shared = [mapping for mapping in mappings if not mapping.private and mapping.inode]
    deleted = [descriptor for descriptor in descriptors if descriptor.target.endswith(" (deleted)")]
    paths = [base / "map_files" / f"{mapping.start:x}-{mapping.end:x}" for mapping in shared]
    paths += [base / "fd" / str(descriptor.fd) for descriptor in deleted]
    for path in paths:
        try:
            file_stat = path.stat()
        except OSError:  # closed or unmapped meanwhile
            continue
        if not file_stat.st_nlink and stat.S_ISREG(file_stat.st_mode):
            yield path, file_stat


def _unique_share(totals: _TreeTotals) -> float:
    """Return the fraction of the processes' summed private memory that remains when a page shared after a
    fork counts only once. Forked processes have such pages at the same addresses, so we sample every n-th
    address in all of them and compare the physical frames.
    """
    if totals.processes < 2 or not totals.private_bytes:
        return 1.0
    step = max(1, totals.private_bytes // PAGE_SIZE // _SAMPLES) | 1  # odd, to avoid aliasing
    sample_count = 0
    frames = set[int]()
    for pid, mappings in totals.anonymous.items():
        with suppress(*_GONE), Pagemap(pid) as pagemap:
            for mapping in mappings:
                sampled = pagemap.sampled_frames(mapping.start, mapping.end, step)
                sample_count += len(sampled)
                frames |= set(sampled)
    return len(frames) / sample_count if sample_count else 1.0
