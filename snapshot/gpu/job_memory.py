"""How much of the GPUs' memory is a job's, and whether as much is free.

A take moves the job's GPU memory to the host, and must find room to copy it back.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice

LAG = timedelta(seconds=3)
"""How long the driver may still count memory that a process has given up. A user of driver 595 measured about
a second after a checkpoint.
"""
_POLL_SECONDS = 0.25
_ROUNDED = 3 << 20
"""The tolerance when needed and free memory are compared. nvidia-smi reports whole MiB, and three rounded
numbers are involved. Without it, a job that fills its GPU would seem to lack a MiB.
"""


class GpuMemoryGoneError(CwError):
    """Other processes use the GPU memory that the job had. The job stays stopped and loses nothing.

    Fix: free the GPUs, then resume the job with `cw-snapshot gpu-back JOB`. Or kill the job and restore it on
    other GPUs.
    """

    code = "gpu-memory-gone"
    exit_code = ExitCode.HARMED


def attribute_to_job(
    gpus: Sequence[GpuDevice], running: Sequence[GpuContext], pids: Collection[int]
) -> list[GpuDevice]:
    """Return copies of a job's GPU records in which `used` counts only the memory of the job's processes,
    `pids`.

    If the driver does not report those processes (as in another pid namespace) or their sizes, all memory in
    use counts as the job's: overestimating what it needs is safer than underestimating.
    """
    job_contexts = [context for context in running if context.pid in pids]
    if not job_contexts:
        return list(gpus)
    uuids = {gpu.uuid for gpu in gpus}
    if any(context.used is None or context.uuid not in uuids for context in job_contexts):
        return list(gpus)

    attributed = []
    for gpu in gpus:
        on_this_gpu = [context for context in job_contexts if context.uuid == gpu.uuid]
        shared = any(context.uuid == gpu.uuid and context.pid not in pids for context in running)
        job_is_alone = bool(on_this_gpu) and not shared
        used = gpu.used if job_is_alone else sum(context.used or 0 for context in on_this_gpu)
        attributed.append(
            replace(gpu, used=used, pids=frozenset(context.pid for context in on_this_gpu), shared=shared)
        )
    return attributed


def released(before: Sequence[GpuDevice], after: Sequence[GpuDevice]) -> dict[str, int]:
    """Return, for each GPU's UUID, the bytes that a job freed when its GPU memory moved to the host, from
    readings before and after. As much must be free to copy it back.

    On a GPU that other jobs use too, the job's own use before the move is returned, because the difference
    would include what they did meanwhile.
    """
    used_after = {gpu.uuid: gpu.used for gpu in after if not gpu.failure}
    return {
        gpu.uuid: gpu.used if gpu.shared else max(0, gpu.used - used_after.get(gpu.uuid, gpu.used))
        for gpu in before
    }


def needed_back(before: Sequence[GpuDevice], read: Callable[[], list[GpuDevice]]) -> dict[str, int]:
    """Return, for each GPU's UUID, the bytes that must be free to copy a job's memory back. Call it right
    after that memory has moved to the host.

    Normally that is all that the job used before the move. But where the driver does not list processes,
    that figure includes other jobs' memory and the driver's own, and so much may never become free. Then we
    use what the move has freed. The driver shows freed memory late, so we watch it for :data:`LAG`.

    :param before: the job's GPUs just before the move, as :func:`attribute_to_job` returns them.
    :param read: returns the GPUs with their current use of memory.
    """
    deadline = time.monotonic() + LAG.total_seconds()
    needed = {gpu.uuid: gpu.used if gpu.shared else 0 for gpu in before}
    while True:
        timed_out = time.monotonic() > deadline
        after = read()
        freed = released(before, after)
        free = {gpu.uuid: gpu.free for gpu in after}
        for gpu in before:
            all_is_free = fits(gpu.used, max(free.get(gpu.uuid, 0), freed[gpu.uuid]))
            # The most so far: another job may take the memory as soon as it is free.
            needed[gpu.uuid] = max(needed[gpu.uuid], gpu.used if all_is_free else freed[gpu.uuid])
        if timed_out or all(needed[gpu.uuid] == gpu.used for gpu in before):
            return needed
        time.sleep(_POLL_SECONDS)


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
    failures = {gpu.uuid: gpu.describe_failure() for gpu in gpus if gpu.failure}
    return [
        failures.get(uuid) or f"{uuid}: {size >> 20} MiB are needed, {free.get(uuid, 0) >> 20} MiB are free"
        for uuid, size in wanted.items()
        if not fits(size, free.get(uuid, 0))
    ]


def wait_for(wanted: Mapping[str, int], limit: timedelta, read: Callable[[], list[GpuDevice]]) -> None:
    """Wait until each GPU has as much free memory as the job needs back.

    :param read: returns the GPUs with their current use of memory.

    :raises GpuMemoryGoneError: it did not become free within `limit`.
    """
    deadline = time.monotonic() + limit.total_seconds()
    if not any(wanted.values()):
        return
    while True:
        evidence = shortfalls(wanted, read())
        if not evidence:
            return
        if time.monotonic() > deadline:
            raise GpuMemoryGoneError(evidence=evidence)
        time.sleep(_POLL_SECONDS)
