"""The final dump of a migrating tree that may use GPUs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.gpu import pending_memory
from cw_snapshot.snapshot.gpu.backend import NoGpu
from cw_snapshot.snapshot.migration.dumps import FinalDump
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake
from cw_snapshot.snapshot.tree_metadata import (
    TreeMetadata,
)


class GpuFinalDump(FinalDump, GpuTreeTake):
    """Moves GPU memory into the processes before their dump, and back if the migration is aborted before
    :meth:`dismiss_guard`. After that, `gpu_rescue.restore_gpu_state` does.
    """

    def preflight(self, job: TreeSize) -> list[Finding]:
        return super().preflight(replace(job, private_bytes=0))  # no shadow needs room

    def _describe(self, records: Sequence[FileRecord]) -> TreeMetadata:
        return {**super()._describe(records), **self._gpu_metadata()}

    def dismiss_guard(self) -> None:
        """Leave the tree paused even if we die. For that, also end cw-gpu, our helper that calls the driver:
        if it outlived us, it would resume the source, whatever the migration's outcome.
        """
        gpu = self._driver
        self._driver = NoGpu()
        # Record how much GPU memory the job needs back, in case the migration is aborted later.
        if gpu.pids:
            with suppress(OSError):
                pending_memory.record(map(int, gpu.pids), self._bytes_needed_back)
        gpu.end_stopped()
        _, guard = self.claim()
        guard.record_gpus(held=False)
        super().dismiss_guard()
