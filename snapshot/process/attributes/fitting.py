"""Maps a tree's CPU affinity and NUMA policies onto another allocation of CPUs and NUMA nodes. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.process.attributes.records import (
    CpuAllocation,
    NumaPolicy,
    ProcessTuning,
    ThreadTuning,
    Tuning,
)

_CLASS_SHIFT = 13
"""The bit at which an I/O priority's class begins (linux/ioprio.h)."""
_UNPRIVILEGED = (0, 2, 3)
"""The I/O priority classes that need no privilege: none, best-effort and idle."""
_WARNINGS = {
    "cpu-affinity": (
        "the job has pinned its threads to more CPUs than it gets here, "
        "so each thread may now run on any of the job's CPUs",
        "give the job as many CPUs as it had",
    ),
    "numa-policy": (
        "the job's NUMA policy names NUMA nodes that have no counterpart here, so the policy is dropped",
        "give the job CPUs and memory on as many NUMA nodes as it had",
    ),
    "numa-policy-sve": (
        "the job uses SVE, so the restore places existing pages by the job's NUMA policy, "
        "but can't set that policy for new pages",
        "start the restore under the same `numactl` options as the job",
    ),
    "io-priority": (
        "a restore does not grant real-time I/O priority",
        "set the I/O priority again with `ionice -c 1 -p PID`",
    ),
}


def cpu_map(old: CpuAllocation, new: CpuAllocation, used: set[int]) -> dict[int, int] | None:
    """Return a dict from the CPUs that the job's threads were bound to at the take (`used`) to distinct CPUs
    among those that the restored job gets (`new`). Returns None if it gets too few.
    """
    if set(old.cpus) <= set(new.cpus):
        return {cpu: cpu for cpu in used}
    # Match CPUs by position. Both lists are sorted by NUMA node and core, so neighbours stay neighbours.
    if len(old.cpus) <= len(new.cpus):
        return dict(zip(old.cpus, new.cpus, strict=False))
    # The job gets fewer CPUs than it had, but they may be enough for its pinned threads.
    if used <= set(new.cpus):
        return {cpu: cpu for cpu in used}
    if len(used) <= len(new.cpus):
        return dict(zip((cpu for cpu in old.cpus if cpu in used), new.cpus, strict=False))
    return None


def node_map(old: CpuAllocation, new: CpuAllocation) -> dict[int, int]:
    """Map each NUMA node that the job had at the snapshot to its counterpart in the restore, if it has one:
    the node that has the job's corresponding CPUs now.
    """
    old_cpu_nodes = list(dict.fromkeys(old.cpu_nodes))
    new_cpu_nodes = list(dict.fromkeys(new.cpu_nodes))
    if set(old.cpus) <= set(new.cpus) and old.nodes == new.nodes:
        return {node: node for node in old.nodes}
    if len(old_cpu_nodes) != len(new_cpu_nodes):
        return {}

    counterparts = {}
    if old.nodes == new.nodes:  # nodes that give the job only memory keep their numbers
        counterparts = {node: node for node in old.nodes if node not in old_cpu_nodes + new_cpu_nodes}
    for old_node, new_node in zip(old_cpu_nodes, new_cpu_nodes, strict=True):
        if new_node in new.nodes:
            counterparts[old_node] = new_node
    return counterparts


def fit(
    tuning: Tuning, new: CpuAllocation, *, sve: bool = False
) -> tuple[tuple[ProcessTuning, ...], list[Finding]]:
    """Return each process's CPU affinity, NUMA policies and other settings, translated to the CPUs and NUMA
    nodes that it gets now, and warnings about what had to be dropped.

    :param sve: the CPU has Arm's SVE, whose registers an injected system call would destroy, so NUMA policies
        can't be set.
    """
    fitter = _TuningFitter(tuning, new)
    processes = tuple(map(fitter.process, tuning.processes))
    if sve:
        for process in processes:
            if process.ranges or any(thread.policy for thread in process.threads):
                fitter.dropped.setdefault("numa-policy-sve", f"pid {process.pid}")

    warnings = []
    for code, evidence in fitter.dropped.items():
        what, fix = _WARNINGS[code]
        warnings.append(Finding(code, Severity.WARNING, what, evidence, fix))
    return processes, warnings


class _TuningFitter:
    def __init__(self, tuning: Tuning, new: CpuAllocation) -> None:
        self._old = tuning.allocation
        self._new = new
        used: set[int] = set()
        for process in tuning.processes:
            for thread in process.threads:
                used.update(thread.cpus or ())
        self._cpu_map = cpu_map(self._old, new, used)
        self._node_map = node_map(self._old, new)
        self.dropped: dict[str, str] = {}
        """The kinds of settings that can't be restored on this node. Each key is a warning's code, such as
        `cpu-affinity`, and its value is the evidence text about the first process affected.
        """
        if self._cpu_map is None:
            self.dropped["cpu-affinity"] = (
                f"pinned to CPUs {_format_id_list(used)}; here the job has CPUs {_format_id_list(new.cpus)}"
            )

    def process(self, process: ProcessTuning) -> ProcessTuning:
        threads = tuple(self._fit_threads(process))
        ranges = []
        for span in process.ranges:
            policy = self._fit_policy(process.pid, span.policy)
            if policy:
                ranges.append(replace(span, policy=policy))
        return replace(process, threads=threads, ranges=tuple(ranges))

    def _fit_threads(self, process: ProcessTuning) -> Iterator[ThreadTuning]:
        for thread in process.threads:
            priority = thread.io_priority
            if priority is not None and priority >> _CLASS_SHIFT not in _UNPRIVILEGED:
                self.dropped.setdefault("io-priority", f"pid {process.pid}")
                priority = None
            cpus = _mapped(thread.cpus or (), self._cpu_map or {}) or None
            policy = self._fit_policy(process.pid, thread.policy) if thread.policy else None
            yield replace(thread, cpus=cpus, policy=policy, io_priority=priority)

    def _fit_policy(self, pid: int, policy: NumaPolicy) -> NumaPolicy | None:
        """Translate a policy to the new NUMA nodes, or return None if it must be dropped. A policy over all
        of the job's old nodes becomes one over all of its new nodes, unless a single node has a counterpart.
        """
        if not policy.nodes:
            return policy
        nodes = _mapped(policy.nodes, self._node_map)
        spans_all_nodes = policy.nodes == self._old.nodes
        is_single_counterpart = len(nodes) == 1
        if spans_all_nodes and not is_single_counterpart:
            return replace(policy, nodes=self._new.nodes)
        if nodes:
            return replace(policy, nodes=nodes)
        cpus_on = _format_id_list(self._new.cpu_nodes)
        memory_on = _format_id_list(self._new.nodes)
        here = f"here the job has CPUs on NUMA nodes {cpus_on} and memory on {memory_on}"
        self.dropped.setdefault(
            "numa-policy", f"the policy of pid {pid} names NUMA nodes {_format_id_list(policy.nodes)}; {here}"
        )
        return None


def _mapped(ids: tuple[int, ...], counterparts: Mapping[int, int]) -> tuple[int, ...]:
    """Translate the numbers of CPUs or NUMA nodes from the snapshot's to this node's, by `counterparts`. The
    result is empty if any has no counterpart.
    """
    return tuple(sorted(counterparts[number] for number in ids)) if counterparts.keys() >= set(ids) else ()


def _format_id_list(ids: Iterable[int]) -> str:
    """Format CPUs or NUMA nodes as a list such as `0-3,8`."""
    numbers = set(ids)
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    spans = zip(firsts, lasts, strict=True)
    return ",".join(f"{first}-{last}" if first < last else str(first) for first, last in spans)
