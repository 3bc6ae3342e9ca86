"""Reading back a random share of the chunks that a verification checks (`verify.py`)."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence

import numpy as np

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError, IntegrityError
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks
from cw_snapshot.storage.maintenance.index_pass import index_for_reading
from cw_snapshot.storage.pipeline import PipelineMonitor
from cw_snapshot.storage.read.fetch import ChunkFetcher
from cw_snapshot.storage.read.read_plan import ChunkTable, PackRead, ReadLimits, plan_reads, select_rows
from cw_snapshot.storage.read.reader import ProgressCallback, ProgressCounter


class VerifiedSample:
    """Chooses chunks, reads them back, and counts them.

    :param run_parallel: calls a function for each read, in the verification's threads.
    :param report: gets each problem, as `Verification.report` does.
    :param is_loss: tells whether a problem is beyond repair.
    """

    def __init__(
        self,
        repository: Repository,
        run_parallel: Callable[[Sequence[PackRead], Callable[[PackRead], None], PipelineMonitor], None],
        report: Callable[..., None],
        is_loss: Callable[[IntegrityError], bool],
        *,
        share: float,
        seed: int,
    ) -> None:
        self._repository = repository
        self._run_parallel = run_parallel
        self._report = report
        self._is_loss = is_loss
        self._share = share
        self._random = np.random.default_rng(seed)
        self._limits = ReadLimits()
        self._meter = ProgressCounter(progress=None, total=0)
        self._lock = threading.Lock()
        self.chunks_offered = 0
        self._sampled = 0
        """How many chunks have been chosen for reading back."""
        self.chunks_read = 0
        self.bytes_read = 0
        self.unreadable = ChunkMarks()
        """The chunks that could not be read back."""
        self.lost_chunks = ChunkMarks()
        """Those of the unreadable chunks that are lost for good."""

    def expect(self, raw_bytes: int, limits: ReadLimits | None, progress: ProgressCallback | None) -> None:
        """Prepare to be offered `raw_bytes` of chunks. `progress` gets our share of that as its total."""
        self._limits = limits or ReadLimits()
        self._meter = ProgressCounter(progress, math.ceil(raw_bytes * self._share))

    def read_share_of(self, packs: Sequence[IndexedPack], table: ChunkTable) -> None:
        self.chunks_offered += len(table)
        # The share applies to the running total, so that rounding up does not add a chunk for each batch.
        sample_size = math.ceil(self.chunks_offered * self._share) - self._sampled
        self._sampled += sample_size
        if sample_size:
            sample_rows = np.sort(self._random.permutation(len(table))[:sample_size])
            self._read_back(packs, select_rows(table, sample_rows))

    def _read_back(self, packs: Sequence[IndexedPack], table: ChunkTable) -> None:
        """Read, decompress and hash every chunk of `table`."""
        index = index_for_reading(self._repository, packs)
        monitor = PipelineMonitor()
        backend = self._repository.backend.with_cancellation(monitor.failed)
        key = self._repository.config.key
        cipher = self._repository.cipher

        def read(task: PackRead) -> None:
            nbytes = 0
            failures_are_permanent = True
            # If the request itself fails, all its chunks count as failed.
            failed_rows = list(range(task.first, task.last))
            damaged: list[ChunkDamagedError] = []
            try:
                failed_rows = ChunkFetcher(backend, index, table, key, cipher).verify(task, damaged.append)
                nbytes = int(
                    table.raw[task.rows].sum(dtype=np.int64) - table.raw[failed_rows].sum(dtype=np.int64)
                )
            except IntegrityError as problem:  # the pack went away, or shrank, since it was listed
                self._report(problem, harms=True)
                failures_are_permanent = self._is_loss(problem)
            # A damaged chunk does no harm if another copy of it could be read.
            failed_ids = {id_hex(table.ids[row]) for row in failed_rows}
            for damage in damaged:
                harms = damage.fields["chunk"] in failed_ids
                self._report(damage, harms=harms)
            with self._lock:
                self.chunks_read += task.last - task.first - len(failed_rows)
                self.bytes_read += nbytes
                if failed_rows:
                    self.unreadable.add(packs[task.pack], table.number[failed_rows])
                if failed_rows and failures_are_permanent:
                    self.lost_chunks.add(packs[task.pack], table.number[failed_rows])
            self._meter.add(nbytes)

        self._run_parallel(plan_reads(table, self._limits), read, monitor)
