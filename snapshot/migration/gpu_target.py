"""Putting the GPU memory of a migrating tree on the target's GPUs."""

from __future__ import annotations

from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.gpu import access, monitors
from cw_snapshot.snapshot.gpu.backend import GpuStepFailedError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuDevice, OpenNvmlInventory
from cw_snapshot.snapshot.kernel.access.roots import Root, pid_inside
from cw_snapshot.snapshot.kernel.timing import GPU_UNLOCK_LIMIT, gpu_copy_limit
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.restore.gpu_checks import check_gpus
from cw_snapshot.snapshot.restore.gpu_restore import (
    THREADS_LIMIT,
    GpuNotRestoredError,
    driver_threads,
)
from cw_snapshot.snapshot.take.gpu_take import PREPARE

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


class TargetGpus:
    """Copies an arriving tree's memory to this node's GPUs, through cw-gpu, our helper that calls the driver.

    cw-gpu and NVML are started before the pause, to keep it short. Call the methods in the order they are
    defined; for a tree without GPU processes they do nothing.

    :param root: the root folder that the tree is going to have.
    """

    def __init__(self, log: Path, root: Root) -> None:
        self._log = log
        self._root = root
        self._inventory = OpenNvmlInventory()
        self._allowed: set[str] | None = None
        """The UUIDs of the GPUs that the tree may open."""
        self._gpu: CudaBackend | None = None
        self._pids: list[int] = []
        self.restore_seconds = 0.0

    def prepare(self, processes: int) -> None:
        """Start the driver for so many CUDA processes."""
        if processes:
            self._inventory.start()
            self._read_gpus()
            self._gpu = CudaBackend.for_later(processes, self._log)
            try:
                self._gpu.initialize(PREPARE)
            except GpuStepFailedError as error:
                raise GpuNotRestoredError(evidence=error.evidence) from error

    def _read_gpus(self) -> list[GpuDevice]:
        gpus = self._inventory.read()
        if self._allowed is None:  # only once, since it may start a helper
            self._allowed = {gpu.uuid for gpu in access.may_open([pid_inside(self._root)], gpus)}
        return [gpu for gpu in gpus if gpu.uuid in self._allowed]

    def restore(self, tree: Tree, metadata: TreeMetadata) -> None:
        """Copy the memory of the restored, stopped tree to the GPUs. It stays stopped, and its GPU calls
        blocked. This comes before the commit, because it is the likeliest step to fail.
        """
        self._pids = [member.pid for member in tree.living]
        if "gpu" not in metadata:
            self.end()  # whatever `prepare` has started is not needed
            return
        started_at = monotonic()
        names = driver_threads(metadata, tree)
        pairs, _ = check_gpus(metadata, self._root, self._read_gpus)
        if self._gpu is None or len(self._gpu.pids) != len(names):  # the job has changed since the plan
            self.end()  # a prepared cw-gpu has adopted no processes yet, so this kills none
            self._gpu = CudaBackend.for_later(len(names), self._log)
        self._gpu.adopt(names, pairs)
        try:
            _hold_job_threads(self._gpu)
            self._gpu.restore(gpu_copy_limit(sum(metadata["gpu"]["bytes"].values())))
            _detach_from_job_threads(self._gpu)
        except GpuStepFailedError as error:
            raise GpuNotRestoredError(evidence=error.evidence) from error
        self.restore_seconds = monotonic() - started_at

    def dismiss(self) -> None:
        """Keep cw-gpu from killing the tree if we die: from now on the migration's outcome decides."""
        if self._gpu is not None:
            self._gpu.dismiss()

    def release(self) -> None:
        """After the commit, let the tree's threads and GPU calls continue.

        :raises GpuStepFailedError, GpuLostError, GpuProcessStoppedError: that failed.
        """
        try:
            if self._gpu is not None:
                _hold_job_threads(self._gpu)  # unlocking, too, needs the driver's thread
                self._gpu.unlock(GPU_UNLOCK_LIMIT)
        finally:
            self.end()
        monitors.resume(self._pids)

    def end(self) -> None:
        """End cw-gpu. Before :meth:`dismiss`, that kills the processes which it was given."""
        self._inventory.close()
        gpu = self._gpu
        self._gpu = None
        if gpu is not None:
            # `done=False` leaves the processes' fate to `dismiss`, so it also serves after a success.
            gpu.end(done=False)


def _hold_job_threads(gpu: CudaBackend) -> None:
    """Hold the job's threads and continue its stopped processes, so that only the driver's thread runs."""
    gpu.close(THREADS_LIMIT)


def _detach_from_job_threads(gpu: CudaBackend) -> None:
    gpu.open(THREADS_LIMIT)
