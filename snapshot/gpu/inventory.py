"""The GPUs of this machine and their memory, as nvidia-smi tells them, or nvidia-ml-py where that is missing.

Each is a program of its own, for a driver may hang.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode

_FIELDS = "uuid,name,memory.total,memory.used,memory.free,mig.mode.current"
_SMI = ["nvidia-smi", f"--query-gpu={_FIELDS}", "--format=csv,noheader,nounits"]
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
"""Prints what nvidia-smi would. Containers may have the driver's library without that program."""
_POLL_SECONDS = 0.5
_LIMIT = timedelta(seconds=60)
"""Without persistence mode the driver is started for the question."""
_ROUNDED = 3 << 20
"""nvidia-smi tells whole MiB: what is wanted is the difference of two such numbers, what is free a third.
Without this a job that fills its GPU would seem to lack a MiB."""


class NoInventoryError(CwError):
    """Nobody tells which GPUs there are and how much memory is free: {why}.

    Fix: `nvidia-smi` must work for the caller, or the Python package nvidia-ml-py be beside cw-snapshot.
    """

    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class Gpu:
    """One GPU; memory in bytes."""

    uuid: str
    name: str
    total: int
    used: int
    free: int
    mig: bool = False
    """It is divided: the driver checkpoints no process on it."""


def parse(text: str) -> list[Gpu]:
    """The lines of `nvidia-smi --query-gpu`, sizes in MiB.

    :raises ValueError: they are something else.
    """
    found = []
    for line in text.splitlines():
        uuid, name, total, used, free, mig = (word.strip() for word in line.split(","))
        sizes = [int(size) << 20 for size in (total, used, free)]
        found.append(Gpu(uuid, name, sizes[0], sizes[1], sizes[2], mig == "Enabled"))
    return found


def read() -> list[Gpu]:
    """:raises NoInventoryError: nobody can tell."""
    command = _SMI if shutil.which("nvidia-smi") else [sys.executable, "-I", "-c", _NVML]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=_LIMIT.total_seconds()
        )
        if done.returncode:
            raise NoInventoryError(why=(done.stdout + done.stderr).strip() or f"exit {done.returncode}")
        return parse(done.stdout)
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise NoInventoryError(why=str(error)) from error


def released(before: Sequence[Gpu], after: Sequence[Gpu]) -> dict[str, int]:
    """Bytes by UUID that were given back in between: what a restore will want."""
    now = {gpu.uuid: gpu.used for gpu in after}
    return {gpu.uuid: max(0, gpu.used - now.get(gpu.uuid, gpu.used)) for gpu in before}


def lacking(wanted: Mapping[str, int], gpus: Sequence[Gpu]) -> list[str]:
    """GPUs that have not as much free memory as is wanted. A restore that runs out of memory is final:
    the driver never tries again (NVIDIA/cuda-checkpoint#44)."""
    free = {gpu.uuid: gpu.free for gpu in gpus}
    return [
        f"{uuid}: {size >> 20} MiB are needed, {free.get(uuid, 0) >> 20} MiB are free"
        for uuid, size in wanted.items()
        if size > free.get(uuid, 0) + _ROUNDED
    ]


class GpuMemoryGoneError(CwError):
    """Other processes use the GPU memory that the job had. It stands still, and loses nothing.

    Fix: free the GPUs, then `cw-snapshot gpu-back JOB` lets it go on. Or end it, and restore it on others.
    """

    exit_code = ExitCode.HARMED


def wait_for(wanted: Mapping[str, int], limit: timedelta, read: Callable[[], list[Gpu]]) -> None:
    """Wait until so much memory is free.

    :param read: tells how much is.

    :raises GpuMemoryGoneError: it was not within `limit`.
    """
    deadline = time.monotonic() + limit.total_seconds()
    while any(wanted.values()) and (evidence := lacking(wanted, read())):
        if time.monotonic() > deadline:
            raise GpuMemoryGoneError(evidence=evidence)
        time.sleep(_POLL_SECONDS)
