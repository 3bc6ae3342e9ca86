"""The node's account of the host memory that takes are about to fill with GPU memory.

Trees share limits: the tasks of a Slurm job have one cgroup, and all jobs have one machine. Each tree's copy
may fit alone, while all together make the kernel kill ranks. So a take *reserves* its bytes before it moves
any, and ends the reservation once they count in the cgroups' usage.

Invariant: for each cgroup and for the machine, the reservations of all running takes fit into what is free.

A reservation is a file in the take's work folder. So it ends with the take, whoever dies.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup
from cw_snapshot.snapshot.kernel.work_folder import folders_in_use, registration_lock
from cw_snapshot.snapshot.memory.shadows.memory_watch import reserve

_FILE = "host-memory.json"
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
    fits = []
    for group in groups:
        here = [reservation for reservation in reservations if group.place in reservation.places]
        copied = _copied_bytes(here)
        needed = copied + 2 * copied // _BYTES_PER_TABLE_BYTE
        fits.append(HostMemoryFit(group.place, needed, group.headroom - reserve(group), len(here)))
    return min(fits, key=lambda fit: fit.available - fit.needed)


def _copied_bytes(reservations: Iterable[HostMemoryReservation]) -> int:
    own = Counter[str]()
    whole = Counter[str]()
    for reservation in reservations:
        own += Counter(reservation.own_bytes)
        whole |= Counter(reservation.whole_bytes)  # the larger of each
    return (own | whole).total()


def reserve_for(work: Path, gpus: Sequence[GpuDevice], charged_pids: Sequence[int]) -> HostMemoryFit:
    """Reserve host memory for a tree's GPU memory, in place of its earlier reservation. Return how it fits.

    The reservation stands even if it does not fit, until the take gives up: `--force` may go on.

    :param work: the take's work folder.
    :param charged_pids: the processes whose cgroups the copy will count in.
    """
    with registration_lock():
        # In this order, a copy that ends meanwhile counts twice, and not never.
        others = list(_reservations(without=work))
        groups = cgroups.memory_of(charged_pids)
        own = HostMemoryReservation.of(gpus, groups)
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
                yield HostMemoryReservation(stored["places"], stored["own_bytes"], stored["whole_bytes"])
