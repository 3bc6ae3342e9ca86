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

_CLASS_SHIFT, _UNPRIVILEGED = 13, (0, 2, 3)
"""The bit at which an I/O priority's class begins, and the classes that need no privilege: none, best-effort
and idle (linux/ioprio.h).
"""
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
    if len(old.cpus) <= len(new.cpus):
        return dict(zip(old.cpus, new.cpus, strict=False))
    if used <= set(new.cpus):
        return {cpu: cpu for cpu in used}
    if len(used) <= len(new.cpus):
        return dict(zip((cpu for cpu in old.cpus if cpu in used), new.cpus, strict=False))
    return None


def node_map(old: CpuAllocation, new: CpuAllocation) -> dict[int, int]:
    """Map each NUMA node that the job had at the snapshot to its counterpart in the restore, if it has one:
    the node that has the job's corresponding CPUs now.
    """
    before, now = (list(dict.fromkeys(one.cpu_nodes)) for one in (old, new))
    if set(old.cpus) <= set(new.cpus) and old.nodes == new.nodes:
        return {node: node for node in old.nodes}
    if len(before) != len(now):
        return {}
    found = {node: node for node in old.nodes if node not in before + now} if old.nodes == new.nodes else {}
    return found | {was: node for was, node in zip(before, now, strict=True) if node in new.nodes}


def fit(
    tuning: Tuning, new: CpuAllocation, *, sve: bool = False
) -> tuple[tuple[ProcessTuning, ...], list[Finding]]:
    """Return each process's CPU affinity, NUMA policies and other settings, translated to the CPUs and NUMA
    nodes that it gets now, and warnings about what had to be dropped.

    :param sve: the CPU has Arm's SVE, whose registers an injected system call would destroy, so NUMA policies
        can't be set.
    """
    fitting = _TuningFitter(tuning, new)
    processes = tuple(map(fitting.process, tuning.processes))
    if sve and (some := [p for p in processes if p.ranges or any(t.policy for t in p.threads)]):
        fitting.dropped["numa-policy-sve"] = f"pid {some[0].pid}"
    dropped = fitting.dropped.items()
    return processes, [
        Finding(c, Severity.WARNING, _WARNINGS[c][0], why, _WARNINGS[c][1]) for c, why in dropped
    ]


class _TuningFitter:
    def __init__(self, tuning: Tuning, new: CpuAllocation) -> None:
        self._old = tuning.allocation
        self._new = new
        used = {cpu for process in tuning.processes for one in process.threads for cpu in one.cpus or ()}
        self._cpus, self._nodes = cpu_map(self._old, new, used), node_map(self._old, new)
        self.dropped: dict[str, str] = {}
        """The kinds of settings that can't be restored on this node. Each key is a warning's code, such as
        `cpu-affinity`, and its value is the evidence text about the first process affected.
        """
        if self._cpus is None:
            self.dropped["cpu-affinity"] = (
                f"pinned to CPUs {_format_id_list(used)}; here the job has CPUs {_format_id_list(new.cpus)}"
            )

    def process(self, process: ProcessTuning) -> ProcessTuning:
        ranges = (replace(r, policy=p) for r in process.ranges if (p := self._policy(process.pid, r.policy)))
        return replace(process, threads=tuple(self._threads(process)), ranges=tuple(ranges))

    def _threads(self, process: ProcessTuning) -> Iterator[ThreadTuning]:
        for thread in process.threads:
            priority = thread.io_priority
            if priority is not None and priority >> _CLASS_SHIFT not in _UNPRIVILEGED:
                self.dropped.setdefault("io-priority", f"pid {process.pid}")
                priority = None
            cpus = _mapped(thread.cpus or (), self._cpus or {}) or None
            policy = thread.policy and self._policy(process.pid, thread.policy)
            yield replace(thread, cpus=cpus, policy=policy, io_priority=priority)

    def _policy(self, pid: int, policy: NumaPolicy) -> NumaPolicy | None:
        if not policy.nodes:
            return policy
        nodes = _mapped(policy.nodes, self._nodes)
        if nodes:
            everywhere = policy.nodes == self._old.nodes and len(policy.nodes) > 1
            return replace(policy, nodes=self._new.nodes if everywhere else nodes)
        if policy.nodes == self._old.nodes:
            return replace(policy, nodes=self._new.nodes)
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
    known = set(ids)
    firsts, lasts = (sorted(one for one in known if one + step not in known) for step in (-1, 1))
    return ",".join(f"{a}-{b}" if a < b else str(a) for a, b in zip(firsts, lasts, strict=True))
