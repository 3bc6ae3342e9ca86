"""Choosing which GPU replaces which in a restore.

The driver wants a pair for every GPU that the processes could open, used or not (cuda.h,
CUcheckpointRestoreArgs), and none if all stay.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cw_snapshot.snapshot.gpu.inventory import GpuDevice, fits

_BUSY = 1 << 30
"""The bytes in use from which a GPU counts as busy, and is chosen last. An idle GPU shows a few hundred MiB
with some drivers.
"""


@dataclass(frozen=True, slots=True)
class SavedGpu:
    """A GPU as the snapshot records it. Memory sizes are in bytes."""

    uuid: str
    name: str
    total: int
    needed: int = 0
    """The memory that the job had on it."""


def pair_gpus(before: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> dict[str, str] | None:
    """Return the new UUID for each old one: empty if the job gets the same GPUs, None if there are too few of
    a model.

    A GPU that is still there stays. The others pair up in order, which keeps a rank beside its NIC and NUMA
    node. Only one whose memory would not fit goes elsewhere; if it fits nowhere, the caller has to refuse.
    """
    stay = {old.uuid for old in before} & {new.uuid for new in now}
    found = {uuid: uuid for uuid in stay}
    for model in {(old.name, old.total) for old in before}:
        leaving = [old for old in before if (old.name, old.total) == model and old.uuid not in stay]
        offered = [new for new in now if (new.name, new.total) == model and new.uuid not in stay]
        if len(offered) < len(leaving):
            return None
        if len(offered) > len(leaving):  # there is a choice, so leave the neighbours alone
            offered.sort(key=lambda new: new.used >= _BUSY)
        found |= _in_order(leaving, offered)
    return {old.uuid: found[old.uuid] for old in before} if len(found) > len(stay) else {}


def _in_order(leaving: Sequence[SavedGpu], offered: Sequence[GpuDevice]) -> Mapping[str, str]:
    """Assign a new GPU to each of the snapshot's GPUs of one model, in order, as far as the job's memory fits
    on them.

    The GPU with the largest need chooses first: whatever has room for it has room for the rest, so it can't
    choose badly.
    """
    meant_for = dict(zip(offered, leaving, strict=False))
    left, found = list(offered), {}
    for old in sorted(leaving, key=lambda one: -one.needed):
        ranks = {
            new: (
                not fits(old.needed, new.free),
                meant_for.get(new) != old,
                meant_for[new].needed if new in meant_for else -1,  # displace the least
            )
            for new in left
        }
        left.remove(chosen := min(left, key=ranks.__getitem__))
        found[old.uuid] = chosen.uuid
        meant_for = {new: other for new, other in meant_for.items() if other != old}
    return found


def guess_job_gpus(node: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> Sequence[SavedGpu]:
    """Return the job's GPUs for an older snapshot that lists all GPUs of its node; all of them if that is
    ambiguous.

    Such a snapshot records what anybody freed during the take, so it may miss an idle GPU or include another
    job's.
    """
    used = [old for old in node if old.needed]
    if not 0 < len(now) < len(node):
        return node
    if len(used) == len(now):
        return used
    here = [old for old in node if old.uuid in {new.uuid for new in now}]
    unmoved = len(here) == len(now) and (set(used) <= set(here) or set(here) <= set(used))
    return here if unmoved else node
