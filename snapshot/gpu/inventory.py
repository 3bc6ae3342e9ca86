"""This machine's GPUs and their memory, from nvidia-smi or, if that is missing, nvidia-ml-py.

Both run in a separate process because the driver may hang.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode

_FIELDS = "uuid,name,memory.total,memory.used,memory.free,mig.mode.current"
_NVML = """
import sys
from contextlib import suppress
sys.tracebacklimit = 0
from pynvml import *
nvmlInit()
for number in range(nvmlDeviceGetCount()):
    gpu, mig = nvmlDeviceGetHandleByIndex(number), 0
    memory = nvmlDeviceGetMemoryInfo(gpu)
    with suppress(NVMLError):
        mig = nvmlDeviceGetMigMode(gpu)[0]
    sizes = [size >> 20 for size in (memory.total, memory.used, memory.free)]
    print(nvmlDeviceGetUUID(gpu), nvmlDeviceGetName(gpu), *sizes, "Enabled" if mig else "", sep=", ")
"""
"""A Python script that lists the GPUs and their memory through nvidia-ml-py, in the format of `nvidia-smi
--query-gpu`. Containers may have the driver's library but no nvidia-smi.
"""
_NVML_PROCESSES = """
from pynvml import *
nvmlInit()
for gpu in map(nvmlDeviceGetHandleByIndex, range(nvmlDeviceGetCount())):
    for process in nvmlDeviceGetComputeRunningProcesses(gpu):
        size = process.usedGpuMemory
        print(nvmlDeviceGetUUID(gpu), process.pid, "[N/A]" if size is None else size >> 20, sep=", ")
"""
_POLL_SECONDS = 0.5
_LIMIT = timedelta(seconds=60)
"""The time limit for asking the driver about the GPUs and their memory. Without persistence mode, it has to
start for each query.
"""
_ROUNDED = 3 << 20
"""The tolerance when needed and free memory are compared. nvidia-smi reports whole MiB, and three rounded
numbers are involved. Without it, a job that fills its GPU would seem to lack a MiB.
"""


class NoInventoryError(CwError):
    """The GPUs and their free memory can't be queried: {why}.

    Fix: `nvidia-smi` must work for the caller, or the Python package nvidia-ml-py must be installed alongside
    cw-snapshot.
    """

    code = "no-inventory"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class GpuDevice:
    """One GPU of this machine. Memory sizes are in bytes."""

    uuid: str
    name: str
    total: int
    used: int
    free: int
    mig: bool = False
    """The GPU is partitioned, so the driver can't checkpoint processes on it."""
    pids: frozenset[int] | None = None
    """The pids of the job's processes that have memory on this GPU. None until :func:`attribute_to_job` sets
    it, or if the driver does not report them.
    """
    shared: bool = False
    """Whether processes outside the job have memory on this GPU; `used` then counts only the job's. Set by
    :func:`attribute_to_job`.
    """


@dataclass(frozen=True, slots=True)
class GpuContext:
    """The memory that one process has on one GPU."""

    uuid: str
    pid: int
    used: int | None
    """The bytes of memory that the process has on the GPU; None if the driver does not report them."""


def parse(text: str) -> list[GpuDevice]:
    """Parse the output of `nvidia-smi --query-gpu`, whose sizes are in MiB.

    :raises ValueError: the lines have another format.
    """
    found = []
    for line in text.splitlines():
        uuid, name, total, used, free, mig = (word.strip() for word in line.split(","))
        sizes = [int(size) << 20 for size in (total, used, free)]
        found.append(GpuDevice(uuid, name, sizes[0], sizes[1], sizes[2], mig == "Enabled"))
    return found


def parse_contexts(text: str) -> list[GpuContext]:
    """Parse the output of `nvidia-smi --query-compute-apps`, whose sizes are in MiB.

    :raises ValueError: the lines have another format.
    """
    found = []
    for line in text.splitlines():
        uuid, pid, used = (word.strip() for word in line.split(","))
        found.append(GpuContext(uuid, int(pid), int(used) << 20 if used.isdecimal() else None))
    return found


def _query(query: str, script: str) -> str:
    smi = ["nvidia-smi", query, "--format=csv,noheader,nounits"]
    command = smi if shutil.which("nvidia-smi") else [sys.executable, "-I", "-c", script]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=_LIMIT.total_seconds(),
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NoInventoryError(why=str(error)) from error
    if done.returncode:
        raise NoInventoryError(why=(done.stdout + done.stderr).strip() or f"exit {done.returncode}")
    return done.stdout


def read() -> list[GpuDevice]:
    """Return all GPUs that we may open, in the order of their PCI addresses.

    :raises NoInventoryError: the GPUs can't be queried.
    """
    try:
        return parse(_query(f"--query-gpu={_FIELDS}", _NVML))
    except ValueError as error:
        raise NoInventoryError(why=str(error)) from error


def contexts() -> list[GpuContext]:
    """Return the processes that have memory on the GPUs; empty if the driver does not report them."""
    try:
        return parse_contexts(_query("--query-compute-apps=gpu_uuid,pid,used_memory", _NVML_PROCESSES))
    except (NoInventoryError, ValueError):
        return []


def attribute_to_job(
    gpus: Sequence[GpuDevice], running: Sequence[GpuContext], pids: Collection[int]
) -> list[GpuDevice]:
    """Return copies of a job's GPU records in which `used` counts only the memory of the job's processes,
    `pids`.

    If the driver does not report those processes (as in another pid namespace) or their sizes, all memory in
    use counts as the job's: overestimating what it needs is safer than underestimating.
    """
    own = [one for one in running if one.pid in pids]
    if not own or any(one.used is None or one.uuid not in {gpu.uuid for gpu in gpus} for one in own):
        return list(gpus)
    found = []
    for gpu in gpus:
        here = [one for one in own if one.uuid == gpu.uuid]
        shared = any(one.uuid == gpu.uuid and one.pid not in pids for one in running)
        used = sum(one.used or 0 for one in here) if shared or not here else gpu.used
        found.append(replace(gpu, used=used, pids=frozenset(one.pid for one in here), shared=shared))
    return found


def released(before: Sequence[GpuDevice], after: Sequence[GpuDevice]) -> dict[str, int]:
    """Return, for each GPU's UUID, the bytes that a job freed when its GPU memory moved to the host, from
    readings before and after. As much must be free to copy it back.

    On a GPU that other jobs use too, the job's own use before the move is returned, because the difference
    would include what they did meanwhile.
    """
    now = {gpu.uuid: gpu.used for gpu in after}
    return {
        gpu.uuid: gpu.used if gpu.shared else max(0, gpu.used - now.get(gpu.uuid, gpu.used)) for gpu in before
    }


def fits(needed: int, free: int) -> bool:
    """Return whether a GPU has that many bytes free, allowing for nvidia-smi's rounding to whole MiB."""
    return needed <= free + _ROUNDED


def shortfalls(wanted: Mapping[str, int], gpus: Sequence[GpuDevice]) -> list[str]:
    """Return a line for an error message about each GPU that has fewer bytes free than `wanted` gives for its
    UUID.

    We check beforehand because the driver gives a process only one try at getting its GPU memory back, even
    if that fails for lack of memory (NVIDIA/cuda-checkpoint#44).
    """
    free = {gpu.uuid: gpu.free for gpu in gpus}
    return [
        f"{uuid}: {size >> 20} MiB are needed, {free.get(uuid, 0) >> 20} MiB are free"
        for uuid, size in wanted.items()
        if not fits(size, free.get(uuid, 0))
    ]


class GpuMemoryGoneError(CwError):
    """Other processes use the GPU memory that the job had. The job stays stopped and loses nothing.

    Fix: free the GPUs, then resume the job with `cw-snapshot gpu-back JOB`. Or kill it and restore it on
    other GPUs.
    """

    code = "gpu-memory-gone"
    exit_code = ExitCode.HARMED


def wait_for(wanted: Mapping[str, int], limit: timedelta, read: Callable[[], list[GpuDevice]]) -> None:
    """Wait until each GPU has as much free memory as the job needs back.

    :param read: returns the GPUs with their current use of memory.

    :raises GpuMemoryGoneError: it did not become free within `limit`.
    """
    deadline = time.monotonic() + limit.total_seconds()
    while any(wanted.values()) and (evidence := shortfalls(wanted, read())):
        if time.monotonic() > deadline:
            raise GpuMemoryGoneError(evidence=evidence)
        time.sleep(_POLL_SECONDS)
