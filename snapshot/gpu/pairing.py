"""Choosing, in a restore, which of this machine's GPUs replaces each GPU that the job had at the take.

The driver wants an (old, new) pair for every GPU that the processes could open, used or not (cuda.h,
CUcheckpointRestoreArgs), and no pairs at all if the job gets the same GPUs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.job_memory import fits

BUSY = 1 << 30
"""The bytes of used memory from which a GPU counts as busy with another job, so that a restore picks it last.
An idle GPU shows a few hundred MiB with some drivers.
"""


@dataclass(frozen=True, slots=True)
class SavedGpu:
    """A GPU as the snapshot records it. Memory sizes are in bytes."""

    uuid: str
    name: str
    total: int
    needed: int = 0
    """The bytes that the job had on this GPU at the take, and so needs free on the GPU that it is restored
    to.
    """


def pair_gpus(before: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> dict[str, str] | None:
    """Return a map from the UUID of each GPU that the job had at the take to the UUID of the GPU that
    replaces it. It is empty if the job gets the same GPUs, and None if there are too few of a model.

    The job keeps each GPU that is still there, unless it is unhealthy and the job has memory on it. The
    others are paired in order, which keeps a rank beside its NIC and NUMA node. That order is broken only
    where the job's memory would not fit; if it fits on no GPU, the caller has to refuse the restore.
    """
    staying = _staying(before, now)
    replacements = {uuid: uuid for uuid in staying}
    for model in {(old.name, old.total) for old in before}:
        leaving = [old for old in before if (old.name, old.total) == model and old.uuid not in staying]
        offered = [new for new in now if (new.name, new.total) == model and new.uuid not in staying]
        if len(offered) < len(leaving):
            return None
        # If there is a choice, pick last the GPUs that are unhealthy or that other jobs use.
        if len(offered) > len(leaving):
            offered.sort(key=lambda new: (bool(new.failure), new.used >= BUSY))
        replacements |= _in_order(leaving, offered)
    moved = any(old != new for old, new in replacements.items())
    return {old.uuid: replacements[old.uuid] for old in before} if moved else {}


def _in_order(leaving: Sequence[SavedGpu], offered: Sequence[GpuDevice]) -> Mapping[str, str]:
    """Return a map from the UUID of each of the snapshot's GPUs of one model to that of its replacement. They
    are paired in order, except where the job's memory would not fit.

    The old GPU that held the most memory is paired first. Any new GPU with room for that has room for each of
    the others, so no choice spoils a later one.
    """
    meant_for = dict(zip(offered, leaving, strict=False))
    unpaired = list(offered)
    replacements = {}
    for old in sorted(leaving, key=lambda gpu: -gpu.needed):
        # Prefer a GPU with room, then the one that is next in order. False sorts before True.
        penalties = {
            new: (
                not fits(old.needed, new.free),
                meant_for.get(new) != old,
                meant_for[new].needed if new in meant_for else -1,  # displace the least
            )
            for new in unpaired
        }
        chosen, _ = min(penalties.items(), key=lambda gpu_and_penalty: gpu_and_penalty[1])
        unpaired.remove(chosen)
        replacements[old.uuid] = chosen.uuid
        meant_for = {new: other for new, other in meant_for.items() if other != old}
    return replacements


def name_unhealthy(node: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> list[GpuDevice]:
    """Return those of `now` that have a UUID, which a pair needs. On the node of the take, an unhealthy GPU
    that no longer tells its UUID gets that of a GPU which is missing since then.

    :param node: all GPUs of the node at the take.
    """
    named = [new for new in now if new.uuid]
    nameless = [new for new in now if not new.uuid]
    missing = [old for old in node if old.uuid not in {new.uuid for new in named}]
    same_node = len(missing) < len(node)
    if not same_node or len(missing) != len(nameless):
        return named
    return named + [replace(new, uuid=old.uuid) for old, new in zip(missing, nameless, strict=True)]


def _staying(before: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> set[str]:
    """Return the UUIDs of the GPUs that the job keeps."""
    unusable = {old.uuid for old in before if old.needed} & {new.uuid for new in now if new.failure}
    return ({old.uuid for old in before} & {new.uuid for new in now}) - unusable
