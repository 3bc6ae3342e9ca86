"""Predict the pause of a migration with GPUs on its source, from what predicts a take there."""

from __future__ import annotations

from collections.abc import Collection

from cw_snapshot.coordinator.protocol.messages.migration import GpuPauseFigures
from cw_snapshot.snapshot.preflight.prediction.predict import ASSUMED_GPU_SECONDS_PER_BYTE, Prediction

_NCCL_SECONDS = 5.0
"""The assumed time to reach a quiesce point, and to destroy and recreate the communicators, until a take of
the job has measured it.
"""
_SMAPS_SECONDS_PER_BYTE = 0.010 / (1 << 30)
"""The time that reading smaps takes for each byte of the driver's copy, on small pages. The source reads all
processes at once, before it sends a page.
"""


def predict_gpu_pause(take: Prediction, gpu_bytes: Collection[int], *, nccl: bool) -> GpuPauseFigures:
    """Return the parts of the pause other than the time on the link, and which of them rest on assumptions.

    :param take: the prediction for a take of the same tree.
    :param gpu_bytes: the tree's memory on each of its GPUs.
    :param nccl: the tree has ranks with NCCL communicators.
    """
    parts = take.parts
    rates = take.rates
    assumed = []
    # A measured rate is per byte of all GPUs together. The assumed one is a single GPU's; all copy at once.
    copied_bytes = sum(gpu_bytes)
    if copied_bytes and rates.gpu_seconds_per_byte == ASSUMED_GPU_SECONDS_PER_BYTE:
        copied_bytes = max(gpu_bytes)
        assumed.append("gpus")
    if nccl and not rates.nccl_seconds:
        assumed.append("nccl")
    dump = parts.base + parts.processes + parts.threads + parts.descriptors + parts.connections
    dump += parts.mappings + parts.reserved + parts.shared + parts.carried  # no shadow is forked
    smaps_seconds = _SMAPS_SECONDS_PER_BYTE * max(gpu_bytes, default=0)
    seconds = {
        "nccl": (rates.nccl_seconds or _NCCL_SECONDS) if nccl else 0.0,
        "gpus": copied_bytes * rates.gpu_seconds_per_byte,
        "criu": 2 * dump + smaps_seconds,  # the restore is taken to last as long as the dump
    }
    return {"seconds": {name: round(part, 3) for name, part in seconds.items()}, "assumed": assumed}
