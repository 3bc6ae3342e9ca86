"""Bringing back the GPU side of a tree whose take has died together with its cw-gpu."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu import owed as gpu_owed
from cw_snapshot.snapshot.gpu.backend import GpuLostError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend, describe
from cw_snapshot.snapshot.guard import refuse_overlap
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.phases import gpu_copy
from cw_snapshot.snapshot.work_folder import entry_lock

_DRIVERS_THREAD = re.compile("cuda[0-9a-f]{11}")


class GpuHeldError(CwError):
    """Somebody holds the processes: cw-gpu, which brings their GPU memory back as soon as they may go on, or
    a debugger.

    Fix: `kill -CONT` those that are stopped, and wait.
    """

    exit_code = ExitCode.REFUSED


def cuda_processes(tree: Tree) -> list[int]:
    """Those in which a CUDA driver works, also while they have no GPU open."""
    found = []
    for member in tree.living:
        with suppress(procfs.ProcessGoneError):
            names = [procfs.read_stat(tid).comm for tid in procfs.thread_ids(member.pid)]
            if any(map(_DRIVERS_THREAD.fullmatch, names)):
                found.append(member.pid)
    return found


def bring_back(tree: Tree) -> list[int]:
    """Let the CUDA processes of a tree go on with their GPU memory, from whatever state; returns their pids.

    :raises TreeBusyError, GpuHeldError: somebody else does it.
    :raises GpuMemoryGoneError: others use their GPU memory.
    :raises GpuLostError: one could not be brought back.
    """
    with entry_lock():
        refuse_overlap(tree)
    pids = cuda_processes(tree)
    _refuse_held(pids)
    if pids:
        with suppress(gpu_inventory.NoInventoryError):
            gpu_inventory.wait_for(gpu_owed.wanted_by(pids), timedelta(), CudaBackend.inventory)
        _back(pids)
        gpu_owed.forget(pids)
    return pids


def _refuse_held(pids: Sequence[int]) -> None:
    holders = {pid: procfs.status(pid)["TracerPid"] for pid in pids}
    if evidence := [f"pid {pid} is held by pid {holder}" for pid, holder in holders.items() if holder != "0"]:
        raise GpuHeldError(evidence=evidence)


def _back(pids: Sequence[int]) -> None:
    # What was on the GPUs is in the processes' memory.
    limit = gpu_copy(sum(int(procfs.status(pid)["VmRSS"].split()[0]) << 10 for pid in pids))
    words = ["back", "--limit", str(round(limit.total_seconds() * 1000)), *map(str, pids)]
    # No Ctrl-C may end a call of the driver: hence a session of its own, and not `run`, which would kill it.
    process = subprocess.Popen([program("cw-gpu"), *words], stdout=subprocess.PIPE, start_new_session=True)
    output, _ = process.communicate()
    if not output:
        raise GpuLostError(evidence=[f"cw-gpu ended with status {process.returncode}"])
    answer = json.loads(output.splitlines()[-1])
    if not answer["ok"]:
        raise GpuLostError(evidence=[answer["why"], *map(describe, answer["processes"])])
