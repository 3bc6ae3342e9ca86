"""Restoring one tree whose processes used GPUs: a normal restore, then the job's GPU memory is copied back to
the GPUs.

The job's own threads stay blocked until :meth:`GpuTreeRestore.release`, which is called once all trees have
their GPU memory back: no rank should run if another one can't. The GPUs may be different ones of the same
model.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.restore.rules import FileDecision, FilePolicy
from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.gpu import monitors
from cw_snapshot.snapshot.gpu.backend import (
    GpuBackend,
    GpuLostError,
    GpuProcessStoppedError,
    GpuStepFailedError,
    NoGpu,
)
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.timing import GPU_UNLOCK_LIMIT, gpu_copy_limit
from cw_snapshot.snapshot.restore.arena_restore import RestoredArenas
from cw_snapshot.snapshot.restore.gpu_checks import check_gpus
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts

THREADS_LIMIT = timedelta(seconds=10)
"""How long cw-gpu, our helper that calls the driver, may take to attach to the job's threads or detach."""


class GpuNotRestoredError(CwError):
    """The job's GPU memory could not be restored to the GPUs; the partly restored tree was removed.

    Fix: read the driver's answers in this error's evidence. docs/guides/gpu.md lists what a restore needs.
    """

    code = "gpu-not-restored"
    exit_code = ExitCode.ABORTED


class GpuTreeRestore(TreeRestore):
    """The restore of a tree that used GPUs: after the usual steps, it copies the job's GPU memory back to the
    GPUs.
    """

    _pairs: Mapping[str, str] = {}
    """Maps the UUID of each GPU of the take to that of its replacement; empty for the same GPUs."""
    _driver: GpuBackend = NoGpu()
    _arenas: RestoredArenas | None = None
    _restored_pids: Sequence[int] = ()

    def plan(
        self, policy: FilePolicy, redirect_to: Path | None = None, ignored_flags: Collection[str] = ()
    ) -> tuple[list[Finding], list[FileDecision]]:
        self._pairs, warnings = check_gpus(self._metadata, self._target.root)
        stored = self._metadata["gpu"].get("arenas")
        if stored:
            self._arenas = RestoredArenas(stored, self._pairs)
            if not self.is_occupied:
                self._arenas.check_room()
        findings, decisions = super().plan(policy, redirect_to, ignored_flags)
        return findings + warnings, decisions

    @property
    def _copy_limit(self) -> timedelta:
        gpu = self._metadata["gpu"]
        gpu_bytes = sum(gpu["bytes"].values())
        arena_bytes = sum(arena["bytes"] for arena in gpu.get("arenas", ()))
        return gpu_copy_limit(max(gpu_bytes, arena_bytes))

    def image_sinks(self, streams: Mapping[str, int]) -> dict[str, FileSink]:
        if self._arenas:
            self._arenas.pin(self._metadata["gpu"]["processes"], self._guard_log, self._copy_limit)
        return super().image_sinks(streams)

    def sinks(self) -> dict[str, Any]:
        """Return the writers of the processes' memory, and those of the arenas."""
        return {**super().sinks(), **(self._arenas.sinks if self._arenas else {})}

    def _resume(self, restored: tree.Tree) -> None:
        self._restored_pids = [member.pid for member in restored.living]
        pid_thread_pairs = driver_threads(self._metadata, restored)
        if self._arenas:
            self._driver = self._arenas.hand_over(pid_thread_pairs)
        else:
            self._driver = CudaBackend(pid_thread_pairs, self._guard_log, self._pairs)
        cuda_pids = {int(name.split(":")[0]) for name in pid_thread_pairs}
        others = tuple(member for member in restored.members if member.pid not in cuda_pids)
        try:
            # close() makes cw-gpu keep the job's threads in the CUDA processes from running, and continue
            # those processes, so that only the driver's thread runs there. We resume the other processes.
            self._driver.close(THREADS_LIMIT)
            super()._resume(replace(restored, members=others))
            self._driver.restore(self._copy_limit)
        except GpuStepFailedError as error:
            raise GpuNotRestoredError(evidence=error.evidence) from error

    def release(self) -> None:
        """Let the restored job's threads and GPU calls continue, once all its trees have their memory back on
        the GPUs.

        :raises GpuNotRestoredError: the driver could not unblock them all; some threads may have run.
        """
        try:
            self._driver.unlock(GPU_UNLOCK_LIMIT)
        except (GpuLostError, GpuProcessStoppedError) as error:
            raise GpuNotRestoredError(evidence=error.evidence) from error
        gpu = self._driver
        self._driver = NoGpu()
        gpu.end()
        monitors.resume(self._restored_pids)

    def end(self) -> None:
        if self._arenas:
            self._arenas.close()
        super().end()

    def abort(self) -> None:
        self._driver.end(done=False)  # first: a process can't exit while cw-gpu is attached to its threads
        self._driver = NoGpu()
        super().abort()


def driver_threads(metadata: MetadataParts, restored: tree.Tree) -> list[str]:
    """Return PID:THREAD for each CUDA process of a restored tree and the driver's thread in it, in the
    metadata's order.
    """
    pids = {member.ns_pid: member.pid for member in restored.living}
    names = []
    for process in metadata["gpu"]["processes"]:
        if process["pid"] in pids:
            pid = pids[process["pid"]]
            names.append(f"{pid}:{_host_thread(pid, process['thread'])}")
    return names


def _host_thread(pid: int, thread: int) -> int:
    """Translate a thread id from the process's pid namespace to ours."""
    return next(int(tid) for tid in os.listdir(f"/proc/{pid}/task") if procfs.ns_pid(int(tid)) == thread)


def restore_class(metadata: MetadataParts) -> type[TreeRestore]:
    """Return the class that restores a tree with this metadata."""
    return GpuTreeRestore if "gpu" in metadata else TreeRestore
