"""Applies a snapshot's CPU affinity, NUMA policies and other settings that criu drops to the restored tree,
within the CPUs and NUMA nodes that it gets now.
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
from typing import Any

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

WritePieces = Callable[[int, Sequence[Piece]], None]


class RestoredTuning:
    """Restores one tree's CPU affinity, NUMA policies and other settings that criu drops, adapted to this
    node.

    :param metadata: the tree's metadata; only `tuning` is read.
    :param source_pid: the process whose allowed CPUs and NUMA nodes the tree gets; 0 for this process. It is
        the process that keeps the target container alive, or the command of a non-root user who asked for the
        restore.
    """

    def __init__(self, metadata: Mapping[str, Any], source_pid: int = 0) -> None:
        try:
            self._cpus, nodes = (
                os.sched_getaffinity(source_pid),
                allocations.nodes_of(source_pid or os.getpid()),
            )
        except (ProcessLookupError, procfs.ProcessGoneError):  # a restore outlives its caller
            self._cpus, nodes = os.sched_getaffinity(0), allocations.nodes_of(os.getpid())
        self._source_pid = source_pid
        self._processes: dict[int, ProcessTuning] = {}
        self._node_of: dict[int, int] = {}
        self._usual: dict[int, NumaPolicy | None] = {}
        self.findings: list[Finding] = []
        """Warnings about the CPU affinity, NUMA policies and I/O priorities that can't be restored on this
        node.
        """
        if "tuning" in metadata:
            new = allocations.describe(self._cpus, nodes)
            fitted, self.findings = fitting.fit(
                Tuning.from_json(metadata["tuning"]), new, sve=bool(sve_bits())
            )
            self._processes = {process.pid: process for process in fitted}
            if len(new.nodes) > 1:
                self._node_of = dict(zip(new.cpus, new.cpu_nodes, strict=False))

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
        if pid not in self._usual:
            self._usual[pid] = self._default_policy(process)
        usual = self._usual[pid]
        if not (usual or process.ranges):
            write(pid, pieces)
            return
        parts: dict[NumaPolicy | None, list[Piece]] = defaultdict(list)
        for policy, piece in _split_by_range(process, pieces):
            parts[policy or usual].append(piece)
        for policy, some in parts.items():
            with numa_policies.thread_policy(_without_oom(policy)) if policy else nullcontext():
                write(pid, some)

    def place(self, pid: int, memory: Destination) -> list[Destination]:
        """Divide a process's memory, as a destination for its own addresses, into one destination for each
        NUMA policy that :meth:`write` would adopt there.
        """
        process = self._processes.get(pid)
        if process is None:
            return [memory]
        left = Ranges.of(memory.spans[:, :2].tolist())
        bound = defaultdict[NumaPolicy, list[tuple[int, int]]](list)
        for one in process.ranges:
            bound[one.policy].append((one.start, one.end - one.start))
        parts: list[tuple[NumaPolicy | None, Ranges]] = []
        for own, runs in bound.items():
            parts.append((own, left & Ranges.of(runs)))
            left -= parts[-1][1]
        placed = []
        for policy, part in [*parts, (self._default_policy(process), left)]:
            words = (_without_oom(policy).mode, *numa_policies.mask(policy)) if policy else ()
            spans = spans_of(part.starts, part.ends - part.starts, part.starts)
            placed.append(replace(memory, spans=spans, policy=words))
        return placed

    def _default_policy(self, process: ProcessTuning) -> NumaPolicy | None:
        """Return the NUMA policy for those pages of a process that have none from mbind(2): its main
        thread's, or else a preference for the node to which that thread is pinned.
        """
        main = next((one for one in process.threads if process.pid in one.tids), ThreadTuning())
        if main.policy and main.policy.nodes:
            return main.policy
        nodes = {self._node_of[cpu] for cpu in main.cpus or () if cpu in self._node_of}
        return NumaPolicy(numa_policies.PREFER, tuple(nodes)) if len(nodes) == 1 else None

    def apply(self, init: int, tree: Tree, limit: timedelta) -> list[str]:
        """Set the snapshot's CPU affinity, NUMA policies and other settings in a tree that is still stopped
        after criu has detached. Returns notes for the user.

        :raises InjectedCallFailedError: a thread may have been left changed.
        """
        failed: dict[str, str] = {}
        calls: list[injected_calls.InjectedCall] = []
        with suppress(OSError, procfs.ProcessGoneError):
            if self._source_pid and os.sched_getaffinity(init) != self._cpus:  # they have inherited ours
                for tid in (init, *(tid for m in tree.living for tid in procfs.thread_ids(m.pid))):
                    os.sched_setaffinity(tid, self._cpus)
        for member in tree.living:
            process = self._processes.get(member.ns_pid)
            if process:
                tids = {procfs.ns_pid(tid): tid for tid in procfs.thread_ids(member.pid)}
                for what, change in _changes(process, member.pid, tids):
                    try:
                        change()
                    except OSError as error:
                        failed.setdefault(what, f"pid {process.pid}: {error.strerror}")
                calls += _calls(process, member.pid, tids)
        if calls and not sve_bits() and (why := injected_calls.run(calls, limit)):
            failed["NUMA policy"] = why
        return [f"the job's {what} could not be restored ({why})" for what, why in failed.items()]


class NumaPlacingSink:
    """Wraps the object that writes restored pages into a process, so that they land on the NUMA nodes where
    the process itself would have put them.
    """

    def __init__(self, tuning: RestoredTuning, pid: int, sink: ProcessSink) -> None:
        self._tuning = tuning
        self._pid = pid
        self._sink = sink

    def destinations(self, data: RunArray) -> list[Destination]:
        return [part for one in self._sink.destinations(data) for part in self._tuning.place(self._pid, one)]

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
        at = start
        end = start + len(data)
        while at < end:
            index = bisect_right(ranges, at, key=lambda r: r.end)
            policy = None
            stop = end
            if index < len(ranges) and (one := ranges[index]).end > at:
                policy, stop = (one.policy, one.end) if one.start <= at else (None, one.start)
            stop = min(stop, end)
            yield policy, (at, memoryview(data)[at - start : stop - start])
            at = stop


def _without_oom(policy: NumaPolicy) -> NumaPolicy:
    """Turn an MPOL_BIND policy into a preference for the same NUMA nodes: if a node is full, a page elsewhere
    is better than the OOM killer.
    """
    if policy.mode & numa_policies.MODE_BITS != numa_policies.BIND:
        return policy
    return replace(policy, mode=numa_policies.PREFER if len(policy.nodes) == 1 else numa_policies.PREFER_MANY)


def _changes(
    process: ProcessTuning, pid: int, tids: Mapping[int, int]
) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield a name for messages, and a function that restores it, for each of a process's settings that
    another process can change: coredump filter, TCP options, CPU affinity, I/O priority and timer slack.
    """
    if process.coredump_filter is not None:
        yield "coredump filter", partial(_write_proc_file, pid, "coredump_filter", process.coredump_filter)
    for options in process.sockets:
        yield "TCP options", partial(tcp_options.apply, pid, options)
    for one in process.threads:
        for tid in filter(None, map(tids.get, one.tids)):
            if one.cpus:
                yield "CPU affinity", partial(os.sched_setaffinity, tid, one.cpus)
            if one.io_priority is not None:
                yield "I/O priority", partial(_set_io_priority, tid, one.io_priority)
            if one.timer_slack is not None:
                yield "timer slack", partial(_write_proc_file, tid, "timerslack_ns", one.timer_slack)


def _write_proc_file(tid: int, name: str, value: int) -> None:
    (procfs.PROC / str(tid) / name).write_text(str(value))


def _set_io_priority(tid: int, priority: int) -> None:
    check(LIBC.syscall(call_number("ioprio_set"), IOPRIO_OF_THREAD, tid, priority))


def _calls(
    process: ProcessTuning, pid: int, tids: Mapping[int, int]
) -> Iterator[injected_calls.InjectedCall]:
    """Yield the mbind(2) and set_mempolicy(2) calls that restore a process's NUMA policies. They must be
    injected into its threads, because no other process can set these policies.
    """

    def arguments(policy: NumaPolicy) -> tuple[int, bytes, int]:
        words = numa_policies.mask(policy)
        return policy.mode, struct.pack(f"={len(words)}Q", *words), 64 * len(words) + 1

    for r in process.ranges:
        yield injected_calls.InjectedCall(pid, "mbind", (r.start, r.end - r.start, *arguments(r.policy)))
    for one in process.threads:
        for tid in filter(None, map(tids.get, one.tids)):
            if one.policy:
                yield injected_calls.InjectedCall(tid, "set_mempolicy", arguments(one.policy))
