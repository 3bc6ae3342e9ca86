"""Snapshots that list all GPUs of their node, and don't say which were the job's."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.pairing import SavedGpu


def guess_job_gpus(node: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> Sequence[SavedGpu]:
    """Guess which GPUs the job had, for a snapshot of an older release, which lists all GPUs of its node.
    Return all of them if that is ambiguous.

    The only clue is how much memory became free on each GPU during the take. That misses a GPU on which the
    job had nothing, and may include one on which another job freed memory.

    :param node: all GPUs of the node at the take. Each one's `needed` is the memory that became free on it.
    :param now: the GPUs that the restored job gets.
    """
    used_gpus = [old for old in node if old.needed]
    # There is something to choose only if the job now gets fewer GPUs than the node had.
    if not 0 < len(now) < len(node):
        return node
    if len(used_gpus) == len(now):
        return used_gpus
    # If all of the job's new GPUs are among the old node's, they are probably those that it had. Accept that
    # if they include all used GPUs, or were all used.
    still_present = [old for old in node if old.uuid in {new.uuid for new in now}]
    unmoved = len(still_present) == len(now) and (
        set(used_gpus) <= set(still_present) or set(still_present) <= set(used_gpus)
    )
    return still_present if unmoved else node


def guess_evidence(node: Sequence[SavedGpu]) -> str:
    """Return what a refused restore says about that guess."""
    used = sum(gpu.needed > 0 for gpu in node)
    return (
        "an older release made this snapshot, which lists all GPUs of its node; "
        f"{used} of those GPUs held the job's memory"
    )
