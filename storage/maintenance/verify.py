"""Verifying that a snapshot is complete and unchanged.

Problems are collected, not raised, so that one run reports them all. Errors of the store itself (it does not
answer, it refuses) are raised: they say nothing about the snapshot.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    ChunkDamagedError,
    ChunkMissingError,
    ForeignObjectError,
    IntegrityError,
    ManifestDamagedError,
    ObjectUnreadableError,
    PackDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import Manifest
from cw_snapshot.storage.format.packs import Entries, read_footer
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.fetch import ChunkFetcher
from cw_snapshot.storage.read.read_plan import (
    ChunkTable,
    PackRead,
    ReadLimits,
    chunk_table,
    find_wrong_length,
    plan_reads,
    select_rows,
)
from cw_snapshot.storage.read.reader import ProgressCallback, ProgressCounter, load_manifest

T = TypeVar("T")

_MAYBE_REPAIRABLE = (UnsupportedFormatError, ForeignObjectError, ObjectUnreadableError, ChunkMissingError)


@dataclass(frozen=True)
class VerifyResult:
    """The result of verifying one snapshot."""

    ref: SnapshotRef
    problems: tuple[IntegrityError, ...]
    manifests: int
    """The number of intact manifests."""
    packs: int
    """The number of indexed packs that the snapshot needs."""
    chunks: int
    """The number of distinct chunks that the snapshot needs and that the repository's index lists."""
    chunks_read: int
    """The number of chunks that were read back, decompressed and verified."""
    bytes_read: int
    """The decompressed size of the chunks that were read."""
    harm: tuple[IntegrityError, ...] = ()
    """The problems found that affect a restore. That excludes damage to a pack's own list of its chunks, and
    to a chunk that is intact in another pack.
    """

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def harmed(self) -> bool:
        """Whether a full restore is impossible. Damage to the chunk index alone does not prevent one, since
        each pack lists its own chunks.
        """
        return not all(map(_concerns_index, self.harm))

    @property
    def lost(self) -> bool:
        """Whether the snapshot is damaged beyond repair: see :func:`is_loss`."""
        return any(map(is_loss, self.harm))


def _concerns_index(problem: IntegrityError) -> bool:
    return str(problem.fields.get("name")).startswith(layout.INDEXES)


def is_loss(problem: IntegrityError) -> bool:
    """Return whether this problem damages a snapshot beyond repair. Other problems may go away with another
    version of cw-snapshot, a healthy disk or a rebuilt chunk index.
    """
    if isinstance(problem, ChunkMissingError) and problem.fields.get("nowhere"):
        return True
    return not (_concerns_index(problem) or isinstance(problem, _MAYBE_REPAIRABLE))


def verify_snapshot(
    repository: Repository,
    ref: SnapshotRef,
    *,
    threads: int,
    share: float = 1.0,
    seed: int = 0,
    progress: ProgressCallback | None = None,
    worker_init: Callable[[], None] | None = None,
    limits: ReadLimits | None = None,
) -> VerifyResult:
    """Verify commit, manifests, index, packs and chunks of `ref`.

    :param share: the part of the chunks to read back, from 0.0 (presence only) to 1.0.
    :param seed: selects the sample; another seed reads other chunks.
    :param progress: called with the decompressed bytes read and those to read.
    :raises SnapshotNotFoundError: there is no such snapshot.
    :raises StoreError: the store does not answer.
    """
    if not 0.0 <= share <= 1.0:
        raise UsageError(what=f"A share of {share} is not between 0 and 1.")
    run = Verification(repository, threads, worker_init)
    commit = run.attempt(lambda: repository.read_commit(ref))
    index = run.attempt(lambda: repository.load_index(on_damage=run.report))
    if commit is not None and index is not None:
        table = run.check_manifests(commit, index)
        table = run.check_packs(table, index)
        run.read_back(select_rows(table, sample(len(table), share, seed)), index, limits, progress)
    return run.result(ref)


def sample(count: int, share: float, seed: int) -> NDArray[np.int64]:
    """Choose a random `share` (0 to 1) of the numbers 0 to `count` - 1, and return them in ascending order.
    They select the chunks to read back.
    """
    size = math.ceil(count * share)
    return np.sort(np.random.default_rng(seed).permutation(count)[:size])


class Verification:
    """Runs the checks of one verification, and collects their problems and counts."""

    def __init__(
        self,
        repository: Repository,
        threads: int,
        worker_init: Callable[[], None] | None,
    ) -> None:
        self._repository = repository
        self._threads = threads
        self._worker_init = worker_init
        self._lock = threading.Lock()
        self._problems: list[IntegrityError] = []
        self._harm: list[IntegrityError] = []
        self._manifests = self._packs = self._chunks = 0
        self.chunks_read = self.bytes_read = 0
        self.unreadable: dict[int, bool] = {}
        """The chunks that could not be read back. The key is the chunk's position in the list of ids that is
        being verified (`ChunkTable.number`), and the value says whether the chunk is lost for good.
        """

    def report(self, problem: IntegrityError, *, harms: bool = True) -> None:
        """Record a problem. `harms` says whether it would make a restore fail."""
        with self._lock:
            self._problems.append(problem)
            if harms:
                self._harm.append(problem)

    def attempt(self, step: Callable[[], T]) -> T | None:
        """Run `step` and return its result. If it raises an `IntegrityError`, record that and return None."""
        try:
            return step()
        except IntegrityError as problem:
            self.report(problem)
            return None

    @property
    def problems(self) -> tuple[IntegrityError, ...]:
        """The recorded problems, each once, even if many snapshots share it."""
        different = {problem.message: problem for problem in self._problems}
        return tuple(different[message] for message in sorted(different))

    def result(self, ref: SnapshotRef) -> VerifyResult:
        return VerifyResult(
            ref=ref,
            problems=self.problems,
            manifests=self._manifests,
            packs=self._packs,
            chunks=self._chunks,
            chunks_read=self.chunks_read,
            bytes_read=self.bytes_read,
            harm=tuple(self._harm),
        )

    def check_manifests(self, commit: Commit, index: ChunkIndex) -> ChunkTable:
        """Check that the repository's index lists every chunk that the commit's manifests need, and record a
        problem if not. Returns the needed chunks that the index does list.
        """
        ids = [np.zeros((0, 4), np.uint64)]
        rows = [np.zeros(0, np.int64)]
        for entry in commit.nodes:
            manifest = self.attempt(partial(load_manifest, self._repository, entry.ref))
            if manifest is None:
                continue
            name = layout.manifest_name(entry.digest)
            found = index.find(manifest.chunks)
            self._check_chunks(name, manifest, found, index)
            ids.append(manifest.chunks[found >= 0])
            rows.append(found[found >= 0])
            self._manifests += 1
        different, first = np.unique(np.concatenate(rows), return_index=True)
        table = chunk_table(np.concatenate(ids), first, different, index)
        self._chunks = len(table)
        self._packs = len(np.unique(table.pack))
        return table

    def _check_chunks(
        self, name: str, manifest: Manifest, rows: NDArray[np.int64], index: ChunkIndex
    ) -> None:
        missing = manifest.chunks[rows < 0]
        if len(missing):
            self.report(
                ChunkMissingError(
                    name=name, count=len(missing), chunk=id_hex(missing[0]), nowhere=index.complete
                )
            )
        known = np.flatnonzero(rows >= 0)
        raw = np.zeros(len(rows), dtype=np.uint32)
        raw[known] = index.locations(rows[known]).raw
        extents = [stream.extents for stream in manifest.streams.values()]
        wrong = find_wrong_length(extents, known, raw)
        if wrong is not None:
            chunk = id_hex(manifest.chunks[wrong])
            self.report(ManifestDamagedError(name=name, what=f"chunk {chunk} has another length in its pack"))

    def check_packs(self, table: ChunkTable, index: ChunkIndex) -> ChunkTable:
        """Check that the packs of the chunks in `table` exist, and that each pack's own list of chunks agrees
        with the index. Returns the chunks whose packs exist.
        """
        present = []
        for pack in np.unique(table.pack).tolist():
            if index.is_lost(pack):
                self.report(self._repository.lost_pack_error(index.packs[pack], index.pack_sizes[pack]))
            else:
                present.append(pack)
        table = select_rows(table, np.flatnonzero(np.isin(table.pack, present)))
        repository = self._repository

        def check(pack: int) -> None:
            name = layout.pack_name(index.packs[pack])
            size = index.pack_sizes[pack]
            try:
                footer = read_footer(repository.backend, name, size, repository.cipher)
            except IntegrityError as problem:
                self.report(problem, harms=not isinstance(problem, PackDamagedError))
                return
            first, last = np.searchsorted(table.pack, [pack, pack + 1]).tolist()
            rows = select_rows(table, np.arange(first, last))
            if not _footer_matches(rows, footer.entries):
                what = "its footer does not list what the index says"
                self.report(PackDamagedError(name=name, what=what), harms=False)

        self._run_parallel(present, check)
        return table

    def read_back(
        self,
        table: ChunkTable,
        index: ChunkIndex,
        limits: ReadLimits | None,
        progress: ProgressCallback | None,
    ) -> None:
        """Read, decompress and hash every chunk of `table`."""
        meter = ProgressCounter(progress, int(table.raw.sum(dtype=np.uint64)))
        monitor = PipelineMonitor()
        backend = self._repository.backend.with_cancellation(monitor.failed)
        key, cipher = self._repository.config.key, self._repository.cipher

        def read(task: PackRead) -> None:
            nbytes, lost = 0, True
            left = set(range(task.first, task.last))
            damaged: list[ChunkDamagedError] = []
            try:
                for row, chunk in ChunkFetcher(backend, index, table, key, cipher).chunks(
                    task, damaged.append
                ):
                    left.remove(row)
                    nbytes += len(chunk)
            except IntegrityError as problem:  # the pack went away, or shrank, since it was listed
                self.report(problem)
                lost = is_loss(problem)
            unread = {id_hex(table.ids[row]) for row in left}
            for damage in damaged:
                self.report(damage, harms=damage.fields["chunk"] in unread)
            with self._lock:
                self.chunks_read += task.last - task.first - len(left)
                self.bytes_read += nbytes
                self.unreadable |= dict.fromkeys(table.number[list(left)].tolist(), lost)
            meter.add(nbytes)

        self._run_parallel(plan_reads(table, limits or ReadLimits()), read, monitor)

    def _run_parallel(
        self, items: list[T], work: Callable[[T], None], monitor: PipelineMonitor | None = None
    ) -> None:
        run_workers(
            monitor or PipelineMonitor(),
            items,
            lambda: work,
            name="cw-verify",
            threads=self._threads,
            worker_init=self._worker_init,
        )


def _footer_matches(table: ChunkTable, entries: Entries) -> bool:
    """Return whether a pack's own list of chunks (its footer) includes every chunk in `table`, which holds
    what the index says is in that pack.
    """
    at = np.searchsorted(entries["offset"], table.offset)
    if (at >= len(entries)).any():
        return False
    found = entries[at]
    return bool(
        (found["offset"] == table.offset).all()
        and (found["stored"] == table.stored).all()
        and (found["id"] == table.ids).all()
    )
