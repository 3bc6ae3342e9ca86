"""Copying a tree's GPU memory back to the GPUs after both its take and cw-gpu, our helper that calls the
driver, have died. This is what `cw-snapshot gpu-back` does.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperMode, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu import arenas as gpu_arenas
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu import job_memory, pending_memory
from cw_snapshot.snapshot.gpu.backend import GpuLostError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.cuda_answers import GpuStepAnswer, describe
from cw_snapshot.snapshot.gpu.forks import has_driver_thread
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.timing import gpu_copy_limit
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.work_folder import registration_lock
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.process.guard import check_no_overlap


class GpuHeldError(CwError):
    """The job's GPU memory can't be restored now, because another program is tracing the job's processes. The
    tracer is either a debugger or cw-snapshot's helper cw-gpu.

    Fix: check which program has the tracer's pid. If it is a debugger, detach the debugger and try again. If
    it is cw-gpu, continue the job's stopped processes with `kill -CONT`; cw-gpu then restores their GPU
    memory.
    """

    code = "gpu-held"
    exit_code = ExitCode.REFUSED


def cuda_processes(tree: Tree) -> list[int]:
    """Return the pids of the tree's processes that have initialized CUDA, recognized by the driver's thread.
    They count even if they have no GPU open right now.
    """
    return [member.pid for member in tree.living if has_driver_thread(member.pid)]


def restore_gpu_state(tree: Tree) -> list[int]:
    """Copy the GPU memory of a tree's CUDA processes back to the GPUs and resume the processes, wherever an
    interrupted take has left off. Return their pids.

    :raises TreeBusyError, GpuHeldError: another take, our helper cw-gpu or a debugger controls the processes.
    :raises GpuMemoryGoneError: other programs now use the GPU memory that they need.
    :raises GpuLostError: a process could not get its GPU state back.
    """
    with registration_lock():
        check_no_overlap(tree)
    pids = cuda_processes(tree)
    _check_not_traced(pids)
    if pids:
        # The driver allows only one try, so wait until the GPUs have the room that the take has recorded.
        with suppress(gpu_inventory.NoInventoryError):
            job_memory.wait_for(pending_memory.needed_by(pids), job_memory.LAG, CudaBackend.inventory)
        # Arenas are files in host memory in which a take may have put the GPU memory (arena_take.py).
        recorded = gpu_arenas.RecordedArenas(pids)
        try:
            _run_cw_gpu_back(pids, recorded.arenas)
        finally:
            gpu_arenas.close(recorded.arenas)
        recorded.release()
        pending_memory.forget(pids)
    return pids


def _check_not_traced(pids: Sequence[int]) -> None:
    tracers = {pid: procfs.status(pid)["TracerPid"] for pid in pids}
    evidence = [f"pid {pid} is traced by pid {tracer}" for pid, tracer in tracers.items() if tracer != "0"]
    if evidence:
        raise GpuHeldError(evidence=evidence)


def _run_cw_gpu_back(pids: Sequence[int], arenas: Sequence[gpu_arenas.Arena]) -> None:
    # What was on the GPUs is in the processes' memory, or in the arenas.
    fds = gpu_arenas.descriptors(arenas)
    resident_bytes = sum(int(procfs.status(pid)["VmRSS"].split()[0]) << 10 for pid in pids)
    limit = gpu_copy_limit(resident_bytes + sum(os.fstat(fd).st_size for fd in fds))
    command = [program("cw-gpu"), "back", "--limit", str(round(limit.total_seconds() * 1000))]
    command += [*gpu_arenas.arguments(arenas), *map(str, pids)]
    # Ctrl-C must not interrupt a driver call. So cw-gpu gets a session of its own, and we avoid
    # `finish`, which kills it on KeyboardInterrupt.
    process = HelperProcess(
        "cw-gpu back", command, HelperMode.SESSION, stdio=(INHERIT, PIPE, INHERIT), fds=fds
    )
    output, _ = process.communicate()
    if not output:
        raise GpuLostError(evidence=[f"cw-gpu exited with status {process.returncode}"])
    answer: GpuStepAnswer = json.loads(output.splitlines()[-1])
    if not answer["ok"]:
        raise GpuLostError(evidence=[answer["why"], *map(describe, answer["processes"])])
