"""The node's account of the host memory that takes are about to fill with GPU memory.

Trees share limits: the tasks of a Slurm job have one cgroup, and all jobs have one machine. Each tree's copy
may fit alone, while all together make the kernel kill ranks. So a take *reserves* its bytes before it moves
any, and ends the reservation once they count in the cgroups' usage.

Invariant: for each cgroup and for the machine, the reservations of all running takes fit into what is free.

While a copy is under way, the part that has arrived counts in the usage, and so no longer in the reservation.
A plan reserves nothing: its trees report what they would reserve, and the coordinator adds that up.

A reservation is a file in the take's work folder. So it ends with the take, whoever dies.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypedDict

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup
from cw_snapshot.snapshot.kernel.work_folder import folders_in_use, registration_lock
from cw_snapshot.snapshot.memory.shadows.memory_watch import reserve

_FILE = "host-memory.json"
_COPY_FILE = "host-memory-copy.json"
_STAT_BLOCK_BYTES = 512
_BYTES_PER_TABLE_BYTE = 512
"""The bytes of memory that one byte of page table maps: a 4 KiB page has an entry of 8 bytes, in the process
and again in its shadow.
"""


class GpuMemoryGrewError(CwError):
    """The job's GPU memory no longer fits into host memory, now that its GPUs are locked. None was moved, and
    the job keeps running.

    Fix: raise the job's memory limit, or free memory elsewhere, and take again.
    """

    code = "gpu-memory-grew"
    exit_code = ExitCode.ABORTED
    retry = Retry.LATER


@dataclass(frozen=True, slots=True)
class HostMemoryReservation:
    """What one tree's take will copy, by each GPU's UUID, and where that will count."""

    places: Sequence[str]
    """As `MemoryGroup.place`."""
    own_bytes: Mapping[str, int]
    """For the GPUs on which the driver tells the tree's own memory."""
    whole_bytes: Mapping[str, int]
    """For the others, all that is in use. Several trees may count the same bytes."""
    arrived_bytes: int = 0
    """How many of all those have been copied, and so count in the usage."""

    @classmethod
    def of(cls, gpus: Sequence[GpuDevice], groups: Sequence[MemoryGroup]) -> HostMemoryReservation:
        """:param gpus: as `job_memory.attribute_to_job` returns them."""
        return cls(
            [group.place for group in groups],
            {gpu.uuid: gpu.used for gpu in gpus if gpu.pids is not None},
            {gpu.uuid: gpu.used for gpu in gpus if gpu.pids is None},
        )


@dataclass(frozen=True, slots=True)
class HostMemoryFit:
    """How the reservations stand in the cgroup, or on the machine, that has the least to spare."""

    place: str
    needed: int
    available: int
    trees: int

    @property
    def fits(self) -> bool:
        return self.needed <= self.available

    def __str__(self) -> str:
        text = f"up to {self.needed >> 20} MiB are needed, {self.available >> 20} MiB are left"
        return f"{text}, for {self.trees} trees in {self.place}" if self.trees > 1 else text


def tightest_fit(
    reservations: Sequence[HostMemoryReservation], groups: Sequence[MemoryGroup]
) -> HostMemoryFit:
    """Return the tightest fit among `groups`. The driver copies all GPU memory at once."""
    return _tightest_fit(reservations, _available_bytes(groups))


def _available_bytes(groups: Iterable[MemoryGroup]) -> dict[str, int]:
    return {group.place: group.headroom - reserve(group) for group in groups}


def _tightest_fit(
    reservations: Sequence[HostMemoryReservation], available: Mapping[str, int]
) -> HostMemoryFit:
    fits = []
    for place, available_bytes in available.items():
        here = [reservation for reservation in reservations if place in reservation.places]
        copied = _copied_bytes(here)
        arrived = sum(min(reservation.arrived_bytes, _copied_bytes([reservation])) for reservation in here)
        needed = max(0, copied - arrived) + 2 * copied // _BYTES_PER_TABLE_BYTE
        fits.append(HostMemoryFit(place, needed, available_bytes, len(here)))
    return min(fits, key=lambda fit: fit.available - fit.needed)


def _copied_bytes(reservations: Iterable[HostMemoryReservation]) -> int:
    own = Counter[str]()
    whole = Counter[str]()
    for reservation in reservations:
        own += Counter(reservation.own_bytes)
        whole |= Counter(reservation.whole_bytes)  # the larger of each
    return (own | whole).total()


class PlannedHostCopy(TypedDict):
    """What a tree's take would reserve, as its plan tells the coordinator."""

    boot: str
    """Tells the machines apart."""
    available: dict[str, int]
    """Bytes, for each place that the copy would count in."""
    own_bytes: dict[str, int]
    whole_bytes: dict[str, int]
    arenas: bool


def planned_copy(gpus: Sequence[GpuDevice], charged_pids: Sequence[int], *, arenas: bool) -> PlannedHostCopy:
    groups = cgroups.memory_of(charged_pids)
    reservation = HostMemoryReservation.of(gpus, groups)
    return {
        "boot": procfs.boot_id(),
        "available": _available_bytes(groups),
        "own_bytes": dict(reservation.own_bytes),
        "whole_bytes": dict(reservation.whole_bytes),
        "arenas": arenas,
    }


def planned_fits(copies: Mapping[str, PlannedHostCopy]) -> dict[str, HostMemoryFit]:
    """Return for each tree how its copy would fit beside those of the other trees on its machine."""
    by_machine: dict[str, list[HostMemoryReservation]] = {}
    for copy in copies.values():
        reservation = HostMemoryReservation(list(copy["available"]), copy["own_bytes"], copy["whole_bytes"])
        by_machine.setdefault(copy["boot"], []).append(reservation)
    return {tree: _tightest_fit(by_machine[copy["boot"]], copy["available"]) for tree, copy in copies.items()}


class _CopyProgress(TypedDict):
    """Where other takes can see how far a copy has come."""

    pid_namespace: int
    processes: list[tuple[int, int, int]]
    """The pid, start time and anonymous bytes of each process that it fills, from before the copy."""
    files: list[str]
    """The paths of the files that it fills, which were empty."""


def note_copy(work: Path, *, pids: Iterable[int] = (), fds: Iterable[int] = ()) -> None:
    """Tell other takes that the reserved memory is filled from now on: in these processes, which allocate
    nothing else meanwhile, or in these empty files of ours. It holds until the reservation is replaced.
    """
    processes = []
    for pid in pids:
        with suppress(procfs.ProcessGoneError):
            processes.append((pid, procfs.read_stat(pid).starttime, _anonymous_bytes(pid)))
    files = [f"{procfs.PROC}/{os.getpid()}/fd/{fd}" for fd in fds]
    progress = _CopyProgress(pid_namespace=procfs.own_pid_namespace(), processes=processes, files=files)
    (work / _COPY_FILE).write_text(json.dumps(progress))


def _anonymous_bytes(pid: int) -> int:
    return procfs.status_bytes(procfs.status(pid), "RssAnon", "VmSwap")


def _arrived_bytes(work: Path) -> int:
    """Return how much of another take's copy is in host memory. What we can't see has not arrived."""
    try:
        progress: _CopyProgress = json.loads((work / _COPY_FILE).read_text())
    except (FileNotFoundError, json.JSONDecodeError):  # it has not begun, or begins just now
        return 0
    if progress["pid_namespace"] != procfs.own_pid_namespace():
        return 0
    arrived = 0
    for pid, starttime, bytes_before in progress["processes"]:
        with suppress(procfs.ProcessGoneError):
            grown_bytes = _anonymous_bytes(pid) - bytes_before
            if procfs.read_stat(pid).starttime == starttime:
                arrived += max(0, grown_bytes)
    for path in progress["files"]:
        with suppress(OSError):
            arrived += Path(path).stat().st_blocks * _STAT_BLOCK_BYTES
    return arrived


def reserve_for(work: Path, gpus: Sequence[GpuDevice], charged_pids: Sequence[int]) -> HostMemoryFit:
    """Reserve host memory for a tree's GPU memory, in place of its earlier reservation. Return how it fits.

    The reservation stands even if it does not fit, until the take gives up: `--force` may go on.

    :param work: the take's work folder.
    :param charged_pids: the processes whose cgroups the copy will count in.
    """
    with registration_lock():
        # In this order, what arrives meanwhile counts twice, and not never.
        others = list(_reservations(without=work))
        groups = cgroups.memory_of(charged_pids)
        own = HostMemoryReservation.of(gpus, groups)
        (work / _COPY_FILE).unlink(missing_ok=True)
        (work / _FILE).write_text(json.dumps(asdict(own)))
    return tightest_fit([own, *others], groups)


def end_reservation(work: Path) -> None:
    (work / _FILE).unlink(missing_ok=True)


def _reservations(without: Path) -> Iterator[HostMemoryReservation]:
    for folder in folders_in_use():
        # Most operations have none. A take that has died while it wrote will move no memory.
        with suppress(FileNotFoundError, json.JSONDecodeError):
            if folder != without:
                stored = json.loads((folder / _FILE).read_text())
                yield HostMemoryReservation(
                    stored["places"], stored["own_bytes"], stored["whole_bytes"], _arrived_bytes(folder)
                )
