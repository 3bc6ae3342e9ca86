"""Reads a tree's NUMA policies, I/O priorities and other settings that criu drops, for a take: most while the
job runs, and the threads' CPU affinity in the pause.

These settings are called *tuning*. Only what differs from the parent of the tree's root process is recorded,
so most snapshots have none.

NUMA policies come from /proc/TID/numa_maps. For each mapping, it shows the mapping's own policy (mbind(2)) if
there is one, and otherwise that of the thread TID. `_sample` tells the two apart in three steps:

1. The line of `[vdso]` has the main thread's policy. Lines that differ from it are ranges of mbind.
2. If the first mapping is no such range, the first line of each thread's file has that thread's policy.
3. A range with the same policy as the main thread shows only in the file of a thread that has another.
"""

from __future__ import annotations

import ctypes
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.process.attributes import allocations, numa_policies, tcp_options
from cw_snapshot.snapshot.process.attributes.records import (
    MAX_CPUS,
    NumaPolicy,
    PolicyRange,
    ProcessTuning,
    TcpOptions,
    ThreadTuning,
    Tuning,
)
from cw_snapshot.snapshot.tree_metadata import (
    MetadataParts,
)

_T = TypeVar("_T")
_GONE = (procfs.ProcessGoneError, OSError)
_SMALL_MAPPING_BYTES = 64 << 20
"""We read each thread's own NUMA policy only if the process's first memory mapping has at most this many
bytes. Reading it from numa_maps makes the kernel walk that mapping's page tables, once for each thread.
"""
_READER_THREADS = 8
IOPRIO_OF_THREAD = 1
"""The `which` argument that makes ioprio_get(2) and ioprio_set(2) address one thread (IOPRIO_WHO_PROCESS)."""


@dataclass(slots=True)
class _ProcessSample:
    """The NUMA policies, TCP options and other settings of one process that criu drops, as read before the
    pause.
    """

    threads: dict[int, ThreadTuning] = field(default_factory=dict)
    """Each thread's NUMA policy, I/O priority and timer slack, by its tid in our pid namespace."""
    ranges: list[PolicyRange] = field(default_factory=list)
    coredump_filter: int | None = None
    sockets: dict[TcpOptions, int] = field(default_factory=dict)


def _read_number(tid: int, name: str, base: int) -> int | None:
    with suppress(OSError, ValueError):  # timerslack_ns needs CAP_SYS_NICE
        return int((procfs.PROC / str(tid) / name).read_text(), base)
    return None


def _thread(tid: int, policy: NumaPolicy | None) -> ThreadTuning:
    priority = LIBC.syscall(call_number("ioprio_get"), IOPRIO_OF_THREAD, tid)
    slack = _read_number(tid, "timerslack_ns", 10) or None  # the kernel gives 0 to real-time threads
    return ThreadTuning(
        tids=(procfs.ns_pid(tid),),
        policy=policy,
        io_priority=priority if priority >= 0 else None,
        timer_slack=slack,
    )


def _unless_inherited(value: _T, inherited: _T) -> _T | None:
    return None if value == inherited else value


def _sample(member: TreeProcess) -> _ProcessSample:
    sample = _ProcessSample(coredump_filter=_read_number(member.pid, "coredump_filter", 16))
    with suppress(*_GONE):
        sample.sockets = tcp_options.read(member.pid)

    # numa_maps shows a mapping's own policy if it has one, and otherwise that of the thread whose file it is.
    main_policy = None
    reads_each_thread = False
    ends: dict[int, int] = {}
    with suppress(*_GONE):  # or the kernel has no NUMA
        mappings = procfs.mappings(member.pid)
        policies = numa_policies.of_mappings(member.pid)
        ends = {mapping.start: mapping.end for mapping in mappings}
        # Nobody calls mbind(2) on the vdso, so its line has the main thread's policy.
        main_policy = next(
            (policies.get(mapping.start) for mapping in mappings if mapping.name == "[vdso]"), None
        )
        if main_policy is not None:
            sample.ranges = _ranges(policies, ends, excluded=main_policy)
            reads_each_thread = (
                mappings[0].size <= _SMALL_MAPPING_BYTES and policies.get(mappings[0].start) == main_policy
            )

    with suppress(*_GONE):
        for tid in procfs.thread_ids(member.pid):
            with suppress(*_GONE):
                policy = numa_policies.of_first_mapping(tid) if reads_each_thread else main_policy
                sample.threads[tid] = _thread(tid, policy)
        # A range with the main thread's policy shows only through a thread that has another.
        tids_with_other_policy = [
            tid for tid, thread in sample.threads.items() if thread.policy not in (None, main_policy)
        ]
        if tids_with_other_policy and main_policy != NumaPolicy():
            ranges = _ranges(numa_policies.of_mappings(tids_with_other_policy[0]), ends, excluded=None)
            sample.ranges += [span for span in ranges if span.policy == main_policy]
    return sample


def _ranges(
    policies: dict[int, NumaPolicy], ends: dict[int, int], excluded: NumaPolicy | None
) -> list[PolicyRange]:
    """Return a range for each mapping whose policy is not `excluded`. Both dicts are by start address."""
    return [
        PolicyRange(start, ends[start], policy)
        for start, policy in policies.items()
        if policy != excluded and start in ends
    ]


class TuningCapture:
    """Reads one tree's CPU affinity, NUMA policies and other settings that criu drops, during a take. Call
    the methods in the order they are defined.
    """

    def __init__(self) -> None:
        self._origin: allocations.InheritanceSource | None = None
        self._inherited = ThreadTuning(policy=NumaPolicy())
        self._inherited_coredump_filter: int | None = None
        self._samples: dict[TreeProcess, _ProcessSample] = {}
        self._allowed_cpus: set[int] = set()
        self._masks: dict[TreeProcess, dict[int, bytes]] = {}

    def read_before_pause(self, tree: Tree) -> None:
        """Read the tree's NUMA policies and all other settings that criu drops, except CPU affinity. This
        walks all page tables, so call it while the job runs. Only the first call counts.
        """
        if self._origin is not None:
            return
        origin = allocations.InheritanceSource(tree.root.pid)
        self._origin = origin
        self._inherited_coredump_filter = _read_number(origin.pid, "coredump_filter", 16)
        with suppress(*_GONE):
            # The first value stays if the second line fails, as on a kernel without NUMA.
            self._inherited = _thread(origin.pid, NumaPolicy())
            self._inherited = _thread(origin.pid, numa_policies.of_first_mapping(origin.pid))
        with ThreadPoolExecutor(_READER_THREADS) as pool:
            self._samples = dict(zip(tree.living, pool.map(_sample, tree.living), strict=True))

    def read_cpus(self, tree: Tree) -> None:
        """Read each thread's CPU affinity. Call it in the pause: some libraries change a thread's affinity
        for a moment, so a value read earlier might no longer hold in the snapshot.
        """
        assert self._origin is not None
        self._allowed_cpus = self._origin.cpus()
        mask = ctypes.create_string_buffer(MAX_CPUS // 8)
        for member in tree.living:
            sample = self._samples.setdefault(member, _ProcessSample())
            masks = self._masks.setdefault(member, {})
            with suppress(*_GONE):
                for tid in procfs.thread_ids(member.pid):
                    if LIBC.sched_getaffinity(tid, len(mask), mask) == 0:
                        if tid not in sample.threads:
                            sample.threads[tid] = self._guess_new_thread(member, tid)
                        masks[tid] = mask.raw

    def _guess_new_thread(self, member: TreeProcess, tid: int) -> ThreadTuning:
        """Guess the NUMA policy, I/O priority and timer slack of a thread that started after we read those of
        the others. Most likely it has inherited them from its process's main thread, or from the parent
        process.
        """
        creator = self._samples[member].threads.get(member.pid)
        if creator is None:
            parent = procfs.read_stat(member.pid).ppid
            for sample in self._samples.values():
                if parent in sample.threads:
                    creator = sample.threads[parent]
                    break
        return replace(creator or ThreadTuning(), tids=(procfs.ns_pid(tid),))

    def metadata(self, folder: Path | None = None) -> MetadataParts:
        """Return the tree's CPU affinity, NUMA policies and similar settings as an addition to its metadata;
        it is empty if the job has changed none of them.

        :param folder: criu's images. Address ranges and sockets that are not in them any more are left out.
        """
        distinct_masks = {mask for masks in self._masks.values() for mask in masks.values()}
        cpus_by_mask = {mask: _cpus(mask) for mask in distinct_masks}
        all_cpus = self._allowed_cpus.union(*cpus_by_mask.values())
        # A thread that may run on all of the tree's CPUs is not pinned.
        unpinned = (all_cpus, self._allowed_cpus)
        pinned = {mask: cpus for mask, cpus in cpus_by_mask.items() if set(cpus) not in unpinned}

        processes = [self._process(member, pinned, folder) for member in self._masks]
        tuned = tuple(process for process in processes if process != ProcessTuning(process.pid))
        if not tuned:
            return {}
        assert self._origin is not None
        return {"tuning": Tuning(allocations.describe(all_cpus, self._origin.nodes), tuned).to_json()}

    def _process(
        self, member: TreeProcess, pinned: dict[bytes, tuple[int, ...]], folder: Path | None
    ) -> ProcessTuning:
        """Return those settings of one process that differ from what the tree has inherited."""
        sample = self._samples[member]
        inherited = self._inherited
        tids_by_tuning = defaultdict[ThreadTuning, list[int]](list)
        for tid, mask in self._masks[member].items():
            thread = sample.threads[tid]
            tuning = ThreadTuning(
                cpus=pinned.get(mask),
                policy=_unless_inherited(thread.policy, inherited.policy),
                io_priority=_unless_inherited(thread.io_priority, inherited.io_priority),
                timer_slack=_unless_inherited(thread.timer_slack, inherited.timer_slack),
            )
            tids_by_tuning[tuning] += thread.tids

        ranges = sorted(sample.ranges, key=lambda span: span.start)
        if ranges and folder is not None:
            vmas = images.vmas(folder, member.ns_pid)
            starts = {vma.start for vma in vmas}
            ends = {vma.end for vma in vmas}
            ranges = [span for span in ranges if span.start in starts and span.end in ends]
        threads = tuple(
            replace(tuning, tids=tuple(tids))
            for tuning, tids in tids_by_tuning.items()
            if tuning != ThreadTuning()
        )
        sockets = tcp_options.still_in_images(folder, member.ns_pid, sample.sockets) if folder else ()
        coredump_filter = _unless_inherited(sample.coredump_filter, self._inherited_coredump_filter)
        return ProcessTuning(member.ns_pid, threads, tuple(ranges), coredump_filter, sockets)


def tuning_of(tree: Tree) -> MetadataParts:
    """Read a running tree's CPU affinity, NUMA policies and similar settings without pausing it, and return
    them as an addition to its metadata.
    """
    survey = TuningCapture()
    survey.read_before_pause(tree)
    survey.read_cpus(tree)
    return survey.metadata()


def _cpus(mask: bytes) -> tuple[int, ...]:
    bits = int.from_bytes(mask, "little")
    return tuple(cpu for cpu in range(bits.bit_length()) if bits >> cpu & 1)
