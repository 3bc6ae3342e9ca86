"""Reads which CPUs and NUMA nodes a tree has been given."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.id_lists import parse_id_list
from cw_snapshot.snapshot.process.attributes.records import CpuAllocation

_SYSTEM = Path("/sys/devices/system")


def _read_id_list(path: Path) -> tuple[int, ...]:
    try:
        return parse_id_list(path.read_text())
    except OSError:  # no NUMA, or no /sys
        return ()


def nodes_of(pid: int) -> tuple[int, ...]:
    """Return the NUMA nodes whose memory a process may use."""
    return parse_id_list(procfs.status(pid).get("Mems_allowed_list", "0"))


def describe(cpus: Collection[int], nodes: tuple[int, ...]) -> CpuAllocation:
    """Describe these CPUs and NUMA nodes of this machine as a :class:`CpuAllocation`, with the CPUs sorted by
    NUMA node and core.
    """
    node_of = {
        cpu: node
        for node in _read_id_list(_SYSTEM / "node/online")
        for cpu in _read_id_list(_SYSTEM / f"node/node{node}/cpulist")
    }

    def position(cpu: int) -> tuple[int, tuple[int, ...], int]:
        return (
            node_of.get(cpu, 0),
            _read_id_list(_SYSTEM / f"cpu/cpu{cpu}/topology/thread_siblings_list"),
            cpu,
        )

    ordered = tuple(sorted(cpus, key=position))
    return CpuAllocation(ordered, tuple(node_of.get(cpu, 0) for cpu in ordered), nodes)


class InheritanceSource:
    """Finds the process and cpuset from which a tree's root process has inherited its CPU affinity, NUMA
    policy and similar settings.
    """

    def __init__(self, root: int) -> None:
        self.pid = root
        """The pid of the process that shows which settings the tree has inherited: the parent of its root
        process, or the root process itself if that parent is slurmstepd or gone.
        """
        self.nodes = nodes_of(root)
        with suppress(procfs.ProcessGoneError):
            parent = procfs.read_stat(procfs.read_stat(root).ppid)
            if parent.comm != "slurmstepd":  # slurmstepd binds a task to its CPUs only after the fork
                self.pid = parent.pid
        # A parent in another cpuset, such as a container's monitor, says nothing about the tree's CPUs.
        root_cpuset = _cpuset(root)
        self._cpuset = root_cpuset if root_cpuset != _cpuset(self.pid) else None

    def cpus(self) -> set[int]:
        """Return the CPUs that the tree is allowed right now by its cpuset or its parent's affinity. They are
        read anew each time, because Kubernetes keeps changing the cpusets of pods that share CPUs.
        """
        with suppress(OSError):
            return set(_read_id_list(self._cpuset)) if self._cpuset else os.sched_getaffinity(self.pid)
        return set()


def _cpuset(pid: int) -> Path | None:
    """Return the file that lists the CPUs of a process's cpuset, if there is one."""
    for folder in cgroups.folders([pid], "cpuset"):
        for name in ("cpuset.cpus.effective", "cpuset.effective_cpus"):  # cgroup v2, v1
            if (folder / name).exists():
                return folder / name
    return None
