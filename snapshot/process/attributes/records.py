"""The records in which a tree's metadata keeps its CPU affinity, NUMA policies and other settings that criu
drops. A field that is None means that the job has not changed that setting from what it inherited.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import NumaPolicyJson, ProcessTuningJson, TuningJson

MAX_CPUS = 8192
"""The kernel's largest NR_CPUS."""
MAX_NUMA_NODES = 1024
"""The kernel's largest MAX_NUMNODES."""


@dataclass(frozen=True, slots=True)
class NumaPolicy:
    """A NUMA memory policy."""

    mode: int = 0
    """The policy's mode with its flags, as in set_mempolicy(2)."""
    nodes: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class CpuAllocation:
    """The CPUs and NUMA nodes that a tree was given by whoever started it."""

    cpus: tuple[int, ...]
    """The CPUs, sorted by NUMA node and core, so that neighbours in this list are neighbours in the
    machine.
    """
    cpu_nodes: tuple[int, ...]
    """The NUMA node of each CPU in :attr:`cpus`."""
    nodes: tuple[int, ...]
    """The numbers of the NUMA nodes whose memory the tree may use."""


@dataclass(frozen=True, slots=True)
class ThreadTuning:
    """The CPU affinity, NUMA policy, I/O priority and timer slack that some threads of one process have in
    common.
    """

    tids: tuple[int, ...] = ()
    cpus: tuple[int, ...] | None = None
    policy: NumaPolicy | None = None
    io_priority: int | None = None
    timer_slack: int | None = None
    """The timer slack in nanoseconds."""


@dataclass(frozen=True, slots=True)
class PolicyRange:
    """An address range with a NUMA policy of its own (mbind(2))."""

    start: int
    end: int
    policy: NumaPolicy


@dataclass(frozen=True, slots=True)
class TcpOptions:
    """The TCP options of the socket at descriptor `fd`."""

    fd: int
    user_timeout: int | None = None
    notsent_lowat: int | None = None
    congestion: str | None = None


@dataclass(frozen=True, slots=True)
class ProcessTuning:
    """The settings of one process that criu drops: those of its threads, NUMA policies of address ranges,
    coredump filter and TCP options. Its pid and thread ids are those of the job's pid namespace.
    """

    pid: int
    threads: tuple[ThreadTuning, ...] = ()
    ranges: tuple[PolicyRange, ...] = ()
    coredump_filter: int | None = None
    sockets: tuple[TcpOptions, ...] = ()


@dataclass(frozen=True, slots=True)
class Tuning:
    """The CPUs and NUMA nodes that a tree was given, and the CPU affinity, NUMA policies and similar settings
    of each process that has changed any from what it inherited.
    """

    allocation: CpuAllocation
    processes: tuple[ProcessTuning, ...]

    def to_json(self) -> TuningJson:
        return cast("TuningJson", asdict(self, dict_factory=_json_object))

    @classmethod
    def from_json(cls, document: TuningJson) -> Tuning:
        """Build this record from the `tuning` entry of a tree's metadata, which must have been validated."""
        ids = document["allocation"]
        allocation = CpuAllocation(
            cpus=tuple(ids["cpus"]), cpu_nodes=tuple(ids["cpu_nodes"]), nodes=tuple(ids["nodes"])
        )
        return cls(allocation, tuple(map(_process, document["processes"])))


def _json_object(fields: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a record's fields with lists for tuples, and without those that are None."""
    return {
        name: list(setting) if isinstance(setting, tuple) else setting
        for name, setting in fields
        if setting is not None
    }


def _policy(document: NumaPolicyJson) -> NumaPolicy:
    return NumaPolicy(document["mode"], tuple(document["nodes"]))


def _process(document: ProcessTuningJson) -> ProcessTuning:
    threads = (
        ThreadTuning(
            tuple(thread["tids"]),
            tuple(thread["cpus"]) if "cpus" in thread else None,
            _policy(thread["policy"]) if "policy" in thread else None,
            thread.get("io_priority"),
            thread.get("timer_slack"),
        )
        for thread in document["threads"]
    )
    ranges = (PolicyRange(span["start"], span["end"], _policy(span["policy"])) for span in document["ranges"])
    sockets = tuple(TcpOptions(**options) for options in document["sockets"])
    return ProcessTuning(
        document["pid"], tuple(threads), tuple(ranges), document.get("coredump_filter"), sockets
    )
