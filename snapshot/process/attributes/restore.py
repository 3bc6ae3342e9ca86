"""Applies a snapshot's CPU affinity, NUMA policies and other settings that criu drops to the restored tree,
within the CPUs and NUMA nodes that it gets now.

Pages are placed on NUMA nodes while they are written, and the rest is set when criu has detached. Only a
thread itself can set a policy, so cw-call (native/criu_cow/tools/inject_calls.c) makes the thread call
set_mempolicy or mbind.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.kernel import injected_calls, procfs
from cw_snapshot.snapshot.kernel.architecture import call_number, sve_bits
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.vm_io import Piece
from cw_snapshot.snapshot.memory.pages import ProcessSink
from cw_snapshot.snapshot.memory.ranges import Ranges
from cw_snapshot.snapshot.process.attributes import allocations, fitting, numa_policies, tcp_options
from cw_snapshot.snapshot.process.attributes.capture import IOPRIO_OF_THREAD
from cw_snapshot.snapshot.process.attributes.records import NumaPolicy, ProcessTuning, ThreadTuning, Tuning

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts

WritePieces = Callable[[int, Sequence[Piece]], None]


class RestoredTuning:
    """Restores one tree's CPU affinity, NUMA policies and other settings that criu drops, adapted to this
    node.

    :param metadata: the tree's metadata; only `tuning` is read.
    :param source_pid: the process whose allowed CPUs and NUMA nodes the tree gets; 0 for this process. It is
        the process that keeps the target container alive, or the command of a non-root user who asked for the
        restore.
    """

    def __init__(self, metadata: MetadataParts, source_pid: int = 0) -> None:
        try:
            self._cpus = os.sched_getaffinity(source_pid)
            nodes = allocations.nodes_of(source_pid or os.getpid())
        except (ProcessLookupError, procfs.ProcessGoneError):  # a restore outlives its caller
            self._cpus = os.sched_getaffinity(0)
            nodes = allocations.nodes_of(os.getpid())
        self._source_pid = source_pid
        self._processes: dict[int, ProcessTuning] = {}
        self._node_by_cpu: dict[int, int] = {}
        self._default_policies: dict[int, NumaPolicy | None] = {}
        self.findings: list[Finding] = []
        """Warnings about the CPU affinity, NUMA policies and I/O priorities that can't be restored on this
        node.
        """
        if "tuning" in metadata:
            allocation = allocations.describe(self._cpus, nodes)
            fitted, self.findings = fitting.fit(
                Tuning.from_json(metadata["tuning"]), allocation, sve=bool(sve_bits())
            )
            self._processes = {process.pid: process for process in fitted}
            if len(allocation.nodes) > 1:
                self._node_by_cpu = dict(zip(allocation.cpus, allocation.cpu_nodes, strict=False))

    def write(self, pid: int, write: WritePieces, pieces: Sequence[Piece]) -> None:
        """Write restored pages into a process with the callback `write`, so that they land on the NUMA nodes
        where that process would have allocated them.

        The kernel places a page by the NUMA policy of the thread that writes it (mm/mempolicy.c,
        get_vma_policy), so our thread adopts the process's policy meanwhile.
        """
        process = self._processes.get(pid)
        if process is None:
            write(pid, pieces)
            return
        if pid not in self._default_policies:
            self._default_policies[pid] = self._default_policy(process)
        default_policy = self._default_policies[pid]
        if not (default_policy or process.ranges):
            write(pid, pieces)
            return
        parts: dict[NumaPolicy | None, list[Piece]] = defaultdict(list)
        for policy, piece in _split_by_range(process, pieces):
            parts[policy or default_policy].append(piece)
        for policy, policy_pieces in parts.items():
            with numa_policies.thread_policy(_without_oom(policy)) if policy else nullcontext():
                write(pid, policy_pieces)

    def place(self, pid: int, memory: Destination) -> list[Destination]:
        """Do what :meth:`write` does, for pages that the repository writes by itself.

        `memory` tells the repository to write each page to its own address in the process `pid`. Return it
        divided into one destination for each NUMA policy, which the writing thread then adopts.
        """
        process = self._processes.get(pid)
        if process is None:
            return [memory]
        remaining = Ranges.of(memory.spans[:, :2].tolist())  # the columns for start and size
        runs_by_policy = defaultdict[NumaPolicy, list[tuple[int, int]]](list)
        for span in process.ranges:
            runs_by_policy[span.policy].append((span.start, span.end - span.start))
        parts: list[tuple[NumaPolicy | None, Ranges]] = []
        for range_policy, runs in runs_by_policy.items():
            part = remaining & Ranges.of(runs)
            parts.append((range_policy, part))
            remaining -= part

        destinations = []
        for policy, part in [*parts, (self._default_policy(process), remaining)]:
            policy_words = (_without_oom(policy).mode, *numa_policies.mask(policy)) if policy else ()
            spans = spans_of(part.starts, part.ends - part.starts, part.starts)
            destinations.append(replace(memory, spans=spans, policy=policy_words))
        return destinations

    def _default_policy(self, process: ProcessTuning) -> NumaPolicy | None:
        """Return the NUMA policy for those pages of a process that have none from mbind(2): its main
        thread's, or else a preference for the node to which that thread is pinned.
        """
        main_thread = next(
            (thread for thread in process.threads if process.pid in thread.tids), ThreadTuning()
        )
        if main_thread.policy and main_thread.policy.nodes:
            return main_thread.policy
        nodes = {self._node_by_cpu[cpu] for cpu in main_thread.cpus or () if cpu in self._node_by_cpu}
        return NumaPolicy(numa_policies.PREFER, tuple(nodes)) if len(nodes) == 1 else None

    def apply(self, init: int, tree: Tree, limit: timedelta) -> list[str]:
        """Set the snapshot's CPU affinity, NUMA policies and other settings in a tree that is still stopped
        after criu has detached. Returns notes for the user.

        :raises InjectedCallFailedError: a thread may have been left changed.
        """
        failures: dict[str, str] = {}
        calls: list[injected_calls.InjectedCall] = []
        with suppress(OSError, procfs.ProcessGoneError):
            # The restored threads have inherited our affinity, but must get that of `source_pid`.
            if self._source_pid and os.sched_getaffinity(init) != self._cpus:
                all_tids = [tid for member in tree.living for tid in procfs.thread_ids(member.pid)]
                for tid in (init, *all_tids):
                    os.sched_setaffinity(tid, self._cpus)

        for member in tree.living:
            process = self._processes.get(member.ns_pid)
            if process:
                tid_by_ns_tid = {procfs.ns_pid(tid): tid for tid in procfs.thread_ids(member.pid)}
                for what, change in _changes(process, member.pid, tid_by_ns_tid):
                    try:
                        change()
                    except OSError as error:
                        failures.setdefault(what, f"pid {process.pid}: {error.strerror}")
                calls += _calls(process, member.pid, tid_by_ns_tid)

        if calls and not sve_bits():  # an injected call would destroy the registers of Arm's SVE
            why = injected_calls.run(calls, limit)
            if why:
                failures["NUMA policy"] = why
        return [f"the job's {what} could not be restored ({why})" for what, why in failures.items()]


class NumaPlacingSink:
    """Wraps the object that writes restored pages into a process, so that they land on the NUMA nodes where
    the process itself would have put them.
    """

    def __init__(self, tuning: RestoredTuning, pid: int, sink: ProcessSink) -> None:
        self._tuning = tuning
        self._pid = pid
        self._sink = sink

    def destinations(self, data: RunArray) -> list[Destination]:
        destinations = []
        for memory in self._sink.destinations(data):
            destinations += self._tuning.place(self._pid, memory)
        return destinations

    def zero(self, runs: RunArray) -> None:
        self._sink.zero(runs)


def _split_by_range(
    process: ProcessTuning, pieces: Sequence[Piece]
) -> Iterator[tuple[NumaPolicy | None, Piece]]:
    """Split (address, bytes) pieces of memory at the boundaries of the process's mbind(2) ranges, and yield
    each with its range's NUMA policy, or None.
    """
    ranges = process.ranges
    for start, data in pieces:
        address = start
        end = start + len(data)
        while address < end:
            index = bisect_right(ranges, address, key=lambda span: span.end)
            policy = None
            part_end = end
            if index < len(ranges) and ranges[index].end > address:
                span = ranges[index]
                if span.start <= address:
                    policy = span.policy
                    part_end = span.end
                else:
                    part_end = span.start
            part_end = min(part_end, end)
            yield policy, (address, memoryview(data)[address - start : part_end - start])
            address = part_end


def _without_oom(policy: NumaPolicy) -> NumaPolicy:
    """Turn an MPOL_BIND policy into a preference for the same NUMA nodes: if a node is full, a page elsewhere
    is better than the OOM killer.
    """
    if policy.mode & numa_policies.MODE_BITS != numa_policies.BIND:
        return policy
    return replace(policy, mode=numa_policies.PREFER if len(policy.nodes) == 1 else numa_policies.PREFER_MANY)


def _changes(
    process: ProcessTuning, pid: int, tid_by_ns_tid: Mapping[int, int]
) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield a name for messages, and a function that restores it, for each of a process's settings that
    another process can change: coredump filter, TCP options, CPU affinity, I/O priority and timer slack.
    """
    if process.coredump_filter is not None:
        yield "coredump filter", partial(_write_proc_file, pid, "coredump_filter", process.coredump_filter)
    for options in process.sockets:
        yield "TCP options", partial(tcp_options.apply, pid, options)
    for thread_tuning in process.threads:
        for tid in _host_tids(thread_tuning, tid_by_ns_tid):
            if thread_tuning.cpus:
                yield "CPU affinity", partial(os.sched_setaffinity, tid, thread_tuning.cpus)
            if thread_tuning.io_priority is not None:
                yield "I/O priority", partial(_set_io_priority, tid, thread_tuning.io_priority)
            if thread_tuning.timer_slack is not None:
                yield (
                    "timer slack",
                    partial(_write_proc_file, tid, "timerslack_ns", thread_tuning.timer_slack),
                )


def _host_tids(thread_tuning: ThreadTuning, tid_by_ns_tid: Mapping[int, int]) -> list[int]:
    """Return the ids, in our pid namespace, of the restored threads that have these settings."""
    return [tid_by_ns_tid[ns_tid] for ns_tid in thread_tuning.tids if ns_tid in tid_by_ns_tid]


def _write_proc_file(tid: int, name: str, value: int) -> None:
    (procfs.PROC / str(tid) / name).write_text(str(value))


def _set_io_priority(tid: int, priority: int) -> None:
    check(LIBC.syscall(call_number("ioprio_set"), IOPRIO_OF_THREAD, tid, priority))


def _calls(
    process: ProcessTuning, pid: int, tid_by_ns_tid: Mapping[int, int]
) -> Iterator[injected_calls.InjectedCall]:
    """Yield the mbind(2) and set_mempolicy(2) calls that restore a process's NUMA policies. They must be
    injected into its threads, because no other process can set these policies.
    """

    def arguments(policy: NumaPolicy) -> tuple[int, bytes, int]:
        words = numa_policies.mask(policy)
        node_mask = struct.pack(f"={len(words)}Q", *words)
        max_node = 64 * len(words) + 1  # the kernel reads one bit fewer than this
        return policy.mode, node_mask, max_node

    for span in process.ranges:
        yield injected_calls.InjectedCall(
            pid, "mbind", (span.start, span.end - span.start, *arguments(span.policy))
        )
    for thread_tuning in process.threads:
        for tid in _host_tids(thread_tuning, tid_by_ns_tid):
            if thread_tuning.policy:
                yield injected_calls.InjectedCall(tid, "set_mempolicy", arguments(thread_tuning.policy))
