"""The model that predicts what a take will cost, from the tree's size and the machine's calibration.

A pause is the sum of what its parts cost. The constants below are a least-error fit to the pauses of 40 jobs
that each stress one or two parts, with criu 4.1 on Linux 6.18 (2 cores, AMD EPYC). Each constant covers a
part in which those pauses differed. Calibration (calibration.py) scales them to other machines.

:func:`predict` combines three inputs: the tree's :class:`TreeSize` (`facts`), the machine's
:class:`Calibration` (`pace`), and the :class:`MeasuredRates` of earlier takes (`rates`).

- GPU memory goes to the host in one of two ways. The driver copies it into the job's processes, whose forks
  then take longer. Or it goes to *arenas*, in-memory files of ours, which are not forked. Its rate is the
  median of the last five takes that copied it the same way.
- Multi-size THP makes page tables cheaper than predicted. Shared memory costs more if the hypervisor has to
  allocate it first (512 MiB: 1.9 s once, then 0.3 s).
- Bytes are stored at the median rate of the job's last five takes, else of those into the repository, else at
  80 MiB/s for each thread. Takes of less than 64 MiB don't count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from mmap import PAGESIZE
from typing import Any

_BASE_SECONDS = 0.0075
"""The fixed seconds of every pause: criu freezes the job and exits (4 ms), and we inspect its images and the
job's files.
"""
_PROCESS_SECONDS = 0.0023
"""The seconds that each process adds to a pause: criu's injected parasite code and image files, and the calls
that make its shadow.
"""
_THREAD_SECONDS = 0.00023
"""The seconds that each further thread of a process adds to a pause, in which it is stopped, attached to and
dumped.
"""
_DESCRIPTOR_SECONDS = 0.000026
"""The seconds that each open descriptor of the job adds to a pause, in which criu fetches and records it."""
_CONNECTION_SECONDS = 0.00005
"""The seconds that each connected TCP socket adds to a pause: criu locks it, and puts it into repair mode to
read its queues.
"""
_MAPPING_SECONDS = 0.000005
"""The seconds that each memory mapping adds to a pause: criu parses and dumps it, and forking the shadow
duplicates it.
"""
_BUSY = 0.7
"""The fraction by which a job that keeps all CPUs busy lengthens the pause, by evicting the kernel and criu
from the CPU caches: DDP jobs of 9 processes paused 1.7 times as long as idle processes of that shape.
"""
_ENTRY_SECONDS_PER_BYTE = 0.002 / (1 << 30)
"""The seconds that each byte of private address space adds to a pause on kernels without PAGEMAP_SCAN. There
criu loops over the pagemap entry of every page, even in a mapping that was never touched. Our library in criu
makes it skip dumping the pages, but can't shorten that loop.
"""
_COLD_TABLES = 1.4
"""The factor by which a large job's fork is slower per page than the small fork that we time on this machine,
whose page tables are in the CPU caches.
"""
_HUGE_PAGE_PAGES = 18
"""How many 4 KiB pages take as long to fork as one huge page. For a huge page, fork copies one entry and
allocates a page table in case the page is split later (mm/huge_memory.c, copy_huge_pmd). Forking 1 GiB of
them takes 1 to 2 ms.
"""
_PINNED_COPIES = 3
"""The time that a byte pinned for DMA adds to a pause, relative to writing a byte to a file in memory. fork
copies pinned pages one by one (mm/memory.c, copy_present_page), and splits huge ones first: 1 GiB took 1013
ms.
"""
_SHARED_COPIES = 1.7
"""The time that a byte of shared memory adds to a pause, relative to writing a byte to a file in memory. criu
reads it through a mapping of its own and writes it to its images.
"""
_ZERO_COPIES = 0.3
"""The time that a zero byte in NCCL's shared memory adds to a pause, relative to writing a byte to a file in
memory. criu only reads it: 2.4 GB took 0.4 to 0.5 s, where copying took 2.3 s.
"""
_CARRIED_COPIES = 1.5
"""The time for a byte that we copy in the pause (files on a tmpfs, private pages of hugetlbfs), relative to
writing a byte to a file in memory.
"""

ASSUMED_GPU_SECONDS_PER_BYTE = 1 / 3e9 + 1 / 6e9
"""The assumed seconds to copy a byte of GPU memory to the host and back, until a take has measured it. Users
report 1 to 5 and 2 to 11 GB/s (NVIDIA/cuda-checkpoint#29 and others).
"""

_GPU_COPY_TABLES = 1.25
"""The factor by which forking the driver's copy of GPU memory is slower per page than the small fork that we
time: 85 ns where that takes 68. The copy is assumed to be on small pages.
"""
_GPU_MAPPING_SECONDS = 2.3e-6
"""The seconds that each mapping adds once GPU memory is on the host: it is compared with the reading from
before the pause, and written to criu's table of flags.
"""
_ARENA_SECONDS_PER_BYTE = 2 / 25e9
"""The assumed seconds to copy a byte from one GPU to its pinned arena and back, until a take has measured it.
All GPUs copy at once.
"""

_MiB = 1 << 20


@dataclass(frozen=True, slots=True)
class Calibration:
    """This machine's speed at the operations that make up a pause."""

    page_seconds: float = 68e-9
    """Fork time per 4 KiB page of a small process."""
    byte_seconds: float = 0.33e-3 / _MiB
    """The time per byte to write a new file in memory: about 3 GiB/s."""
    look_seconds: float = 6.7e-6
    """The seconds that one read of /proc/PID/stat takes on this machine. The time of criu's many small kernel
    queries is predicted from it.
    """
    cores: int = 1
    """The number of CPUs that we may use, and so how many processes can fork their shadows at the
    same time.
    """
    measured: bool = False
    """Whether these speeds were measured on this machine. If not, they are those of the machine on which the
    pause model was fitted.
    """

    @property
    def factor(self) -> float:
        """How many times longer a read of /proc takes here than on the machine on which the pause model was
        fitted. The predicted costs of a pause are multiplied by it, except those of forking and of copying
        bytes.
        """
        return self.look_seconds / Calibration().look_seconds


@dataclass(frozen=True, slots=True)
class ForkSize:
    """The amounts of one process's memory that determine how long forking its shadow takes."""

    small_pages: int
    """The number of 4 KiB pages of the process's private memory, resident or swapped, that are not part of a
    huge page.
    """
    huge_pages: int
    """The number of 2 MiB huge pages in the process's private memory."""
    pid: int = 0
    pinned_bytes: int = 0
    """Private memory pinned for DMA (VmPin). A fork copies it instead of sharing it."""

    def seconds(self, pace: Calibration) -> tuple[float, float, float]:
        """Return the predicted seconds that forking the process spends on its small pages, on its huge pages,
        and on copying its pages that are pinned for DMA.
        """
        return (
            self.small_pages * _COLD_TABLES * pace.page_seconds,
            self.huge_pages * _HUGE_PAGE_PAGES * _COLD_TABLES * pace.page_seconds,
            self.pinned_bytes * _PINNED_COPIES * pace.byte_seconds,
        )

    def collapsed(self, ranges: int, small_pages: int) -> ForkSize:
        """Return what the fork would have to copy if `small_pages` small pages were replaced with `ranges`
        huge pages.
        """
        small = max(0, self.small_pages - small_pages)
        return replace(self, small_pages=small, huge_pages=self.huge_pages + ranges)


@dataclass(frozen=True, slots=True)
class TreeSize:
    """The sizes of a tree that determine the cost of a take."""

    processes: int
    threads: int
    descriptors: int
    connections: int
    """The number of connected TCP sockets that the tree's processes hold."""
    mappings: int
    forks: tuple[ForkSize, ...]
    """For each process, its amounts of small, huge and DMA-pinned pages, which determine how long forking its
    shadow takes.
    """
    private_bytes: int
    """The bytes of private memory of all the tree's processes. A page that several still share after a fork
    counts once.
    """
    shared_bytes: int
    """The bytes of the tree's shared memory and deleted files, which criu copies during the pause. A segment
    or file that several processes use counts once.
    """
    carried_bytes: int
    """The bytes that cw-snapshot, and not criu, copies during the pause: files that the job writes, if they
    are on a tmpfs or fit the size limit `carry_size`, and private pages of hugetlbfs.
    """
    reserved_bytes: int = 0
    """The size of all private mappings, present or not, on a kernel without PAGEMAP_SCAN, where criu checks
    each of their pages; else 0.
    """
    queues: int = 0
    """The number of the tree's descriptors that are pipes or sockets, whose buffered data criu writes into
    its images.
    """
    busy: float = 0.0
    """Share of the CPUs that the job uses, 0 to 1."""
    gpu_bytes: int = 0
    """The bytes of the job's GPU memory. Before the dump they move into the processes' private memory, or
    into arenas.
    """
    page_table_bytes: int = 0
    """The bytes of page tables of all the tree's processes (VmPTE). They are reported, but not used to
    predict the pause: VmPTE includes the tables of shared memory, which a fork does not copy (mm/memory.c,
    vma_needs_copy), and the empty ones of huge pages.
    """
    read_in_pause_bytes: int = 0
    """The bytes of memory that are stored before the job resumes, because the shadows might otherwise exceed
    its cgroup's memory limit.
    """
    library_bytes: int = 0
    """The bytes of the job's mapped shared libraries that are copied into the snapshot after the pause."""
    gpu_processes: int = 0
    """The number of processes that have GPU memory."""
    arena_gpus: int = 0
    """The number of GPUs whose memory goes to arenas; 0 if it goes into the processes."""
    nccl_zero_bytes: int = 0
    """The zeros in NCCL's shared memory, which criu reads during the pause but does not copy. They are not
    part of `shared_bytes`.
    """

    @property
    def small_pages(self) -> int:
        return sum(fork.small_pages for fork in self.forks)

    @property
    def huge_pages(self) -> int:
        return sum(fork.huge_pages for fork in self.forks)

    @property
    def pinned_bytes(self) -> int:
        return sum(fork.pinned_bytes for fork in self.forks)


@dataclass(frozen=True, slots=True)
class PauseParts:
    """The pause broken down by cause, in seconds."""

    base: float
    processes: float
    threads: float
    descriptors: float
    connections: float
    mappings: float
    page_tables: float
    huge_pages: float
    pinned: float
    shared: float
    carried: float
    reserved: float = 0.0
    """The seconds that criu spends checking every page of the job's private mappings, present or not, on
    kernels before 6.7.
    """
    gpus: float = 0.0
    """The seconds of the pause spent copying GPU memory to the host and back. They don't count towards
    --max-pause.
    """
    nccl: float = 0.0
    """The seconds of the pause spent bringing all ranks to the same NCCL call, and destroying and recreating
    the communicators. They don't count towards --max-pause.
    """
    pages: float = 0.0
    """The seconds spent storing pages before the job resumes, where the shadows might otherwise exceed its
    memory limit.
    """
    gpu_fork: float = 0.0
    """The seconds that the driver's copy of GPU memory adds to forking the shadows."""

    @property
    def total(self) -> float:
        return float(sum(getattr(self, part.name) for part in fields(self)))

    def times(self, factor: float) -> PauseParts:
        return PauseParts(*(factor * getattr(self, part.name) for part in fields(self)))


@dataclass(frozen=True, slots=True)
class MeasuredRates:
    """The speeds and ratios that earlier takes have measured, for predicting the next one; defaults if there
    were none.
    """

    bytes_per_second: float
    """Bytes read and stored per second, from the end of the pause to the commit."""
    source: str
    """Where the assumed speed of storing a snapshot comes from, such as earlier takes or a default, as text
    to show the user.
    """
    stored_share: float | None = None
    """The bytes that earlier takes wrote to the repository, after deduplication and compression, divided by
    the bytes that they read from the job; None if no take has measured it.
    """
    pause_factor: float = 1.0
    """The ratio of this job's measured pauses in earlier takes to the predicted ones. The next prediction is
    multiplied by it.
    """
    gpu_seconds_per_byte: float = ASSUMED_GPU_SECONDS_PER_BYTE
    """The time to copy a byte of GPU memory to the host and back."""
    nccl_seconds: float = 0.0
    """The seconds that quiescing NCCL and recreating its communicators added to this job's earlier pauses; 0
    before its first take.
    """
    arena_seconds_per_byte: float = _ARENA_SECONDS_PER_BYTE
    """The time to copy a byte from one GPU to an arena and back."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """What a take of a tree is expected to cost."""

    facts: TreeSize
    pace: Calibration
    rates: MeasuredRates
    parts: PauseParts
    durable_seconds: float
    """The predicted seconds from the start of the take command until the snapshot is committed in the
    repository.
    """

    @property
    def pause_seconds(self) -> float:
        return self.parts.total

    @property
    def read_bytes(self) -> int:
        """The bytes that the take reads and hashes."""
        return self.extra_memory_bytes + self.copied_bytes + self.facts.library_bytes

    @property
    def copied_bytes(self) -> int:
        """The bytes that are copied during the pause and held in memory until they are stored."""
        return self.facts.shared_bytes + self.facts.carried_bytes

    @property
    def stored_most_bytes(self) -> int:
        """The bytes stored in the worst case, without deduplication or compression."""
        return self.read_bytes

    @property
    def stored_bytes(self) -> int | None:
        """The bytes that the take is expected to store, from the ratio of stored to read bytes in earlier
        takes of the job; None without any.
        """
        share = self.rates.stored_share
        return None if share is None else round(share * self.read_bytes)

    @property
    def extra_memory_bytes(self) -> int:
        """The most extra memory that the shadows can take up, in bytes, which happens if the job rewrites all
        its private memory while they exist. Two parts always take extra memory: pages pinned for DMA, which
        fork copies, and the host's copy of GPU memory, which only the shadows or arenas keep once the job
        resumes.
        """
        return self.facts.private_bytes + self.facts.gpu_bytes

    def to_json(self) -> dict[str, Any]:
        facts = asdict(self.facts)
        del facts["forks"]
        return {
            **facts,
            "small_pages": self.facts.small_pages,
            "huge_pages": self.facts.huge_pages,
            "pinned_bytes": self.facts.pinned_bytes,
            "pause_seconds": round(self.pause_seconds, 4),
            "pause_parts_seconds": {part: round(seconds, 6) for part, seconds in asdict(self.parts).items()},
            "machine": {**asdict(self.pace), "factor": round(self.pace.factor, 3)},
            "durable_seconds": round(self.durable_seconds, 3),
            "rates": asdict(self.rates),
            "read_bytes": self.read_bytes,
            "copied_bytes": self.copied_bytes,
            "stored_bytes": self.stored_bytes,
            "stored_most_bytes": self.stored_most_bytes,
            "extra_memory_bytes": self.extra_memory_bytes,
        }


_BEFORE_AND_AFTER_SECONDS = 0.1
"""The seconds that a take needs besides pausing the job and storing its pages: preflight, starting criu, the
commit.
"""
_BEFORE_AND_AFTER_OF_PROCESS = 0.015
"""The seconds that each process adds to that."""


def parallel(costs: Sequence[float], cores: int) -> float:
    """Return the seconds that pieces of work with the durations `costs` take when run in parallel on `cores`
    CPUs: the longest duration, or their sum divided by `cores`, whichever is more.
    """
    return max([sum(costs) / max(1, cores), *costs], default=0.0)


def pause_parts(facts: TreeSize, pace: Calibration) -> PauseParts:
    """Predict the pause of a tree of this size on this machine, as seconds for each cause: processes,
    threads, page tables and so on.
    """
    forks = [fork.seconds(pace) for fork in facts.forks]
    total = sum(map(sum, forks))
    # The forks overlap, so the time for each kind of page shrinks by the same factor as their total.
    overlap = parallel([sum(fork) for fork in forks], pace.cores) / total if total else 0.0
    small = overlap * sum(seconds for seconds, _, _ in forks)
    huge = overlap * sum(seconds for _, seconds, _ in forks)
    pinned = overlap * sum(seconds for _, _, seconds in forks)

    slowdown = pace.factor * (1 + _BUSY * facts.busy)
    return PauseParts(
        base=slowdown * _BASE_SECONDS,
        processes=slowdown * _PROCESS_SECONDS * facts.processes,
        threads=slowdown * _THREAD_SECONDS * max(0, facts.threads - facts.processes),
        descriptors=slowdown * _DESCRIPTOR_SECONDS * facts.descriptors,
        connections=slowdown * _CONNECTION_SECONDS * facts.connections,
        mappings=slowdown * _MAPPING_SECONDS * facts.mappings,
        page_tables=small,
        huge_pages=huge,
        pinned=pinned,
        shared=pace.byte_seconds
        * (_SHARED_COPIES * facts.shared_bytes + _ZERO_COPIES * facts.nccl_zero_bytes),
        carried=_CARRIED_COPIES * pace.byte_seconds * facts.carried_bytes,
        reserved=slowdown * _ENTRY_SECONDS_PER_BYTE * facts.reserved_bytes,
    )


def _gpu_fork_seconds(facts: TreeSize, pace: Calibration) -> float:
    """Return how long forking the driver's copy of GPU memory takes, if the processes have equal shares."""
    pages = 0 if facts.arena_gpus else facts.gpu_bytes / PAGESIZE
    return pages * _GPU_COPY_TABLES * pace.page_seconds / max(1, min(facts.gpu_processes, pace.cores))


def predict(
    facts: TreeSize, pace: Calibration, rates: MeasuredRates, spent_seconds: float = 0.0
) -> Prediction:
    """Predict the cost of taking this job on this machine.

    :param spent_seconds: time that the take has already used.
    """
    parts = pause_parts(facts, pace).times(rates.pause_factor)
    storing_in_pause = facts.read_in_pause_bytes / rates.bytes_per_second
    gpu_seconds = rates.gpu_seconds_per_byte * facts.gpu_bytes
    if facts.arena_gpus:
        gpu_seconds = rates.arena_seconds_per_byte * facts.gpu_bytes / facts.arena_gpus
    if facts.gpu_processes:
        gpu_seconds += pace.factor * _GPU_MAPPING_SECONDS * facts.mappings
    fork = _gpu_fork_seconds(facts, pace)
    parts = replace(parts, gpus=gpu_seconds, gpu_fork=fork, nccl=rates.nccl_seconds, pages=storing_in_pause)

    overhead = spent_seconds + _BEFORE_AND_AFTER_SECONDS + _BEFORE_AND_AFTER_OF_PROCESS * facts.processes
    read_bytes = facts.private_bytes + facts.gpu_bytes + facts.shared_bytes + facts.carried_bytes
    storing = (read_bytes + facts.library_bytes) / rates.bytes_per_second
    # What is stored in the pause is part of both the pause and `storing`, and must count once.
    durable = overhead + parts.total - storing_in_pause + storing
    return Prediction(facts, pace, rates, parts, durable)
