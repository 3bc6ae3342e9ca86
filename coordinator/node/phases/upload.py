"""Store one tree's data in the repository: after the pause, or partly within it if the shadows would not fit
into memory.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import UploadRepeats
from cw_snapshot.coordinator.dataplane.page_workers.parallel_writer import ParallelWriter
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.thread_priority import background_session, normal_priority, yield_to_job
from cw_snapshot.coordinator.node.phases.repository_files import RepositoryFiles
from cw_snapshot.coordinator.node.phases.take_errors import ShadowsDoNotFitError
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.owners import ROOT
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.images.metadata.schema import find_problem
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.memory.shadows.shadow_pages import TakeStream
from cw_snapshot.snapshot.preflight.job.headroom import free_bytes
from cw_snapshot.snapshot.preflight.job.shadow_budget import ShadowBudget
from cw_snapshot.snapshot.preflight.prediction.predict import Prediction
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.read.sequential import ReadAheadLimits
from cw_snapshot.storage.write.stats import WriteStats

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


_MEMORY_PARTS = 4
"""The divisor of the available memory that gives the budget for the takes' upload buffers: 4 means
a quarter.
"""
_USEFUL_MEMORY = 8 << 30
"""What one take may use by default on any link. It keeps 8 page workers with 8 threads each busy."""
_MEMORY_PER_UPLOAD = 128 << 20
"""What a take may use for each of the setting `uploads`, where that comes to more than `_USEFUL_MEMORY`."""
_LEAST_MEMORY = 512 << 20
"""The least memory, in bytes, that takes get for their upload buffers, however little the machine has
available.
"""
_LEAST_IN_GROUP = 128 << 20
"""The least memory, in bytes, that takes get for their upload buffers when our own cgroup is short of memory.
It is what storing one tree needs.
"""


def _budgets() -> dict[str, int]:
    """Return the bytes that the upload buffers of all concurrent takes may use together. There is one entry
    for each memory cgroup that limits this process, and one with the key `machine`.
    """
    *groups, _machine = cgroups.memory_of([os.getpid()])
    in_groups = {group.place: max(group.headroom // _MEMORY_PARTS, _LEAST_IN_GROUP) for group in groups}
    return in_groups | {"machine": max(procfs.meminfo()["MemAvailable"] // _MEMORY_PARTS, _LEAST_MEMORY)}


def default_memory() -> int:
    """Return the bytes that the buffers of all takes may use without `--limit-memory`."""
    return min(_budgets().values())


def writer_memory(settings: Settings) -> int:
    """Return the bytes that one tree's buffers and page workers may use on any link. Without `limit_memory`,
    `ParallelWriter.allow_more` can add to them.
    """
    useful = max(_USEFUL_MEMORY, settings.upload_limit * _MEMORY_PER_UPLOAD)
    return settings.limit_memory or min(default_memory(), useful)


def share_memory(settings: Settings) -> tuple[Settings, ReadAheadLimits]:
    """Split the memory limit between the reader and the writer when a snapshot is copied to another
    repository. Return the writer's settings, and the reader's budget for keeping chunks that it will need
    again. The writer first gets its minimum, and the rest is split evenly.
    """
    memory = settings.limit_memory or default_memory()
    reader_memory = max(0, memory - _LEAST_MEMORY) // 2
    return replace(settings, limit_memory=memory - reader_memory), ReadAheadLimits(kept=reader_memory)


def tree_writer(
    repository: Repository,
    broker: ChunkBroker,
    settings: Settings,
    progress: Callable[[WriteStats], None],
    owner: str = ROOT,
    *,
    restorable: bool = True,
    repeats: UploadRepeats | None = None,
) -> ParallelWriter:
    """Return the writer that stores one tree's data in the repository. Its threads run at background
    priority, and it shares its memory budget with the writers of other takes.

    :param owner: the job's owner.
    :param restorable: see `PackUploader`.
    :param repeats: see `ParallelWriter`.
    """
    budgets = {place: max(size, settings.limit_memory or 0) for place, size in _budgets().items()}
    writer = ParallelWriter(
        repository,
        broker,
        settings,
        memory=writer_memory(settings),
        most_memory=settings.limit_memory or default_memory(),
        progress=progress,
        restorable=restorable,
        repeats=repeats,
    )
    writer.share(owner, budgets)
    return writer


def store_space_findings(settings: Settings, predicted: Prediction) -> list[Finding]:
    """Return a warning if the repository's disk may be too small for the snapshot. S3 does not report free
    space.
    """
    if settings.repository is None:
        return []
    try:
        free_space = free_bytes(Path(settings.repository))
    except OSError as error:  # remote or missing; opening it reports that
        log_dropped(error)
        return []
    estimate = predicted.stored_bytes
    needed = predicted.stored_most_bytes if estimate is None else estimate
    if free_space is None or free_space >= needed:
        return []
    qualifier = "at most" if estimate is None else "about"
    evidence = f"{free_space >> 20} MiB free, {qualifier} {needed >> 20} MiB to store"
    fix = "free space in the repository's file system, or take into another repository"
    return [
        Finding("store-room", Severity.WARNING, "the snapshot may not fit into the repository", evidence, fix)
    ]


class TreeUpload:
    """Stores all data of one tree's take. The caller must call :meth:`close`, also after success.

    :param tree: number of the tree among those of the job.
    :param files: what was stored before the pause.
    """

    def __init__(
        self,
        tree_take: TreeTake,
        writer: ParallelWriter,
        threads: int,
        tree: int,
        files: RepositoryFiles | None = None,
    ) -> None:
        self._files = files
        self._tree_take = tree_take
        self._writer = writer
        self._tree = tree
        self._pool = runtime.thread_pool(threads, "read", initializer=yield_to_job)
        self._reads: list[Future[None]] = []
        self.metadata: TreeMetadata
        """The tree's, once it is stored."""
        self.page_bytes = 0
        """Of :attr:`total`, the bytes of the job's memory."""
        self.total = 0
        """The bytes of memory and files that this take has queued for storing so far; the total for the
        progress display.
        """

    def store_until_shadows_fit(self, budget: ShadowBudget, deadline: float) -> None:
        """Store pages while the job is still paused, until what the shadows still hold fits into the memory
        that `budget` allows them.

        :param deadline: CLOCK_MONOTONIC at which the pause must be over.
        :raises ShadowsDoNotFitError: the deadline has passed.
        """
        with self._explained(), normal_priority():
            self._add(self._tree_take.page_streams())
            while True:
                held_bytes = self._tree_take.held_bytes()
                if held_bytes is None or budget.fits(held_bytes):
                    break
                for read in filter(Future.done, self._reads):
                    read.result()  # raises if it has failed
                if runtime.monotonic() > deadline:
                    evidence = [f"{held_bytes >> 20} of {self.total >> 20} MiB were still to be read"]
                    raise ShadowsDoNotFitError(evidence=evidence)
                runtime.sleep(deadlines.POLL.total_seconds())

    def finish(self) -> ManifestRef:
        """Store the tree's remaining pages and files, and then its manifest. Return the manifest's digest and
        size, which the commit lists.
        """
        # A job that runs again gets the processors first.
        with self._explained(), normal_priority() if self._tree_take.stopped else background_session():
            self._add(self._tree_take.streams())
            try:
                for read in self._reads:
                    read.result()
            except BaseException:
                self.close()
                raise
            metadata = self._tree_take.metadata()
            problem = find_problem(metadata)
            if problem:  # now, while the job runs, and not at its restore
                raise RuntimeError(f"a restore would refuse this snapshot: {problem}")
            self.metadata = metadata
            if self._files:
                self._files.drop_unused(metadata)
            return self._writer.finish(metadata)

    def close(self) -> None:
        """Cancel the upload if it has not finished, and wait for its threads to end."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._writer.close()
        self._pool.shutdown()

    def _add(self, streams: Sequence[TakeStream]) -> None:
        sizes = [sum(size for _, size in stream.source.runs()) for stream in streams]
        self.total += sum(sizes)
        self.page_bytes += sum(
            size for size, stream in zip(sizes, streams, strict=True) if stream.lane != "meta"
        )
        self._writer.expect((stream.name, stream.source) for stream in streams)
        add = self._writer.add_stream
        for stream, begin in zip(streams, read_offsets(sizes, self._tree), strict=True):
            self._reads.append(
                self._pool.submit(add, stream.name, stream.source, stream.lane, stream.size, begin=begin)
            )

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Replace an error of the block by its root cause, if that is known."""
        try:
            yield
        except (CwError, OSError) as error:
            cause = self._tree_take.shadow_loss_cause(error)
            if cause:
                raise cause from error
            # The stream that we waited for need not be the one that failed, whose error names the fix.
            first_error = error.__cause__
            if isinstance(error, StoppedError) and isinstance(first_error, Exception):
                raise first_error from first_error.__cause__
            raise


def read_offsets(sizes: Sequence[int], tree: int) -> list[float]:
    """Return where to begin reading each stream (a process's memory, or a file of the snapshot), as a
    fraction of its size.

    The ranks of a data-parallel job hold the same tensors. When all are read from the front, the first one's
    reader compresses and stores every chunk, and the others only find duplicates. So rank r begins at the
    r-th of 0, 1/2, 1/4, 3/4, 1/8, …: however many ranks there are, these offsets are evenly spread.

    :param sizes: bytes of each stream; those of at least half the largest size count as ranks.
    :param tree: number of the tree; the others are assumed to have as many ranks.
    """
    largest = max(sizes, default=0)
    ranks = [index for index, size in enumerate(sizes) if size and 2 * size >= largest]
    offsets = [0.0] * len(sizes)
    for number, index in enumerate(ranks, tree * len(ranks)):
        # Mirror the number's bits at the binary point: 110 becomes 0.011 (the van der Corput sequence).
        offsets[index] = int(f"{number:b}"[::-1], 2) / (1 << number.bit_length())
    return offsets
