"""Which collectives a replay skips. All ranks skip such a collective, or the step is a stop.

A collective of all ranks in which each rank sends (`all_reduce`, `all_gather`, `reduce_scatter`,
`all_to_all`) is journaled like any operator, and its results are tainted. A rank whose own tensors are clean
would run it in a replay, and wait for ranks that skip it. So the ranks compare `digest` at the gate.

Other collectives, such as a broadcast or those of a smaller group, run in a replay too. A rank hands its
tainted tensors to them as `ExportedValues` says, so the receivers get true values.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import hashlib
from typing import Any

import torch
import torch.distributed as dist

from ..step_log import StepLog

_ALL_SEND = ("allreduce", "allgather", "reducescatter", "alltoall")


def is_collective(operator: Any) -> bool:
    return "c10d" in operator.namespace and _group_argument(operator) is not None


def _group_argument(operator: Any) -> tuple[int, str] | None:
    """Return the position and name of the argument that gives an operator its process group, if any."""
    for position, argument in enumerate(operator._schema.arguments):
        if argument.name in ("process_group", "group_name"):
            return position, argument.name
    return None


def _group_of(operator: Any, args: Any, keywords: Any) -> Any:
    position, name = _group_argument(operator) or (0, "")
    group = args[position] if position < len(args) else keywords[name]
    if isinstance(group, str):
        return dist.distributed_c10d._resolve_process_group(group)
    return group if isinstance(group, dist.ProcessGroup) else dist.ProcessGroup.unbox(group)


def finished(operator: Any, outputs: Any) -> Any:
    """Return the result of a skipped operator of `c10d`.

    Its caller waits for a `Work`, torch's handle of a running collective. So it gets one that is complete.
    """
    future: Any = torch.futures.Future()
    future.set_result(outputs)
    work = torch._C._distributed_c10d._create_work_from_future(future).boxed()
    return work if len(operator._schema.returns) == 1 else (outputs, work)


def _all_ranks_send(operator: Any, args: Any, keywords: Any) -> bool:
    name = operator._schema.name.replace("_", "")
    if not any(kind in name for kind in _ALL_SEND):
        return False
    return bool(_group_of(operator, args, keywords).size() == dist.get_world_size())


class SkippedCollectives:
    """Notes which of a step's collectives this rank would skip."""

    def __init__(self, log: StepLog) -> None:
        self._log = log
        self._step = 0
        """The step that `_count` and `_skipped` are about."""
        self._count = 0
        self._skipped: list[object] = []
        """For each collective of this step that a replay would skip: its number, then its group's name."""

    def count(self, operator: Any, args: Any, keywords: Any) -> bool:
        """Count a collective if all ranks send in it, and return whether they do. Call this for every one."""
        if not _all_ranks_send(operator, args, keywords):
            return False
        self._reset_if_new_step()
        self._count += 1
        return True

    def _reset_if_new_step(self) -> None:
        if self._step != self._log.step:
            self._step = self._log.step
            self._count = 0
            self._skipped = []

    def note_skippable(self, operator: Any, args: Any, keywords: Any) -> None:
        """Note that a replay would skip the collective that was counted last."""
        group_name = _group_of(operator, args, keywords).group_name
        self._skipped.extend([self._count, group_name])

    def digest(self) -> int:
        """Return a number that is the same on all ranks if they would skip the same collectives."""
        if self._step != self._log.step or not self._skipped:
            return 0
        # Seven bytes are never negative in the signed 64-bit field of the gate's vote.
        digest = hashlib.blake2b(repr(self._skipped).encode(), digest_size=7).digest()
        return int.from_bytes(digest, "little")
