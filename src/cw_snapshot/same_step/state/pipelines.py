"""What the schedules of `torch.distributed.pipelining` keep from one call to the next.

A schedule's `step` is one region, with all its passes and transfers. That is right only while a call leaves
nothing behind that a later call or the script would miss after a replay.

`marks.py` lists the `cw_*` attributes of storages.

The results of a `step` or `eval` are the outputs and the list `losses`. The watch also covers `loss_fn`. A
step that leaves a schedule in another mode (training or evaluation) than the step before is a stop.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import weakref
from typing import Any

from . import marks

_RECEIVE_BUFFERS = ("args_recv_info", "grad_recv_info")
_CACHES = ("fwd_cache", "bwd_cache", "output_chunks")
"""Each call fills these attributes of a stage before it reads them. Tensors elsewhere are kept tensors."""


def _stages(schedule: Any) -> list[Any]:
    return list(schedule._stages) if hasattr(schedule, "_stages") else [schedule._stage]


def models_of(schedule: Any) -> list[Any]:
    return [stage.submod for stage in _stages(schedule)]


def callbacks_of(schedule: Any) -> list[tuple[str, Any]]:
    """Return the user's code that a schedule calls besides its models, with a name for each part."""
    return [
        ("loss_fn", schedule._loss_fn),
        ("a custom function", getattr(schedule, "_comp_type_to_function_map", None)),
        *(("dw_builder", getattr(stage, "dw_builder", None)) for stage in _stages(schedule)),
    ]


def mark_outputs(schedule: Any, step: int, *, skipped: bool) -> None:
    """Mark the outputs that the last stage keeps. After a skipped call they are those of an earlier step."""
    for tensor in marks.tensors_in([stage.output_chunks for stage in _stages(schedule)]):
        storage = marks.storage_of(tensor)
        if not (hasattr(storage, "cw_kept") or hasattr(storage, "cw_role")):
            # `marks.mark` would list the storage among the hollow ones that must be gone when the proof ends.
            # A schedule that only evaluates may hold its outputs for longer, so set the level directly.
            storage.cw_level = marks.HOLLOW if skipped else marks.TAINTED
            storage.cw_step = step


class PipelineSchedules:
    """The schedules that a rank has called. None is kept alive."""

    def __init__(self) -> None:
        self._is_training: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        """Whether the last call of each had a backward pass."""
        self._was_training_at_gate = self._is_training.copy()

    def note_call(self, schedule: Any) -> bool:
        """Record and return whether this call has a backward pass, which `eval` turns off."""
        self._is_training[schedule] = bool(schedule._has_backward)
        return self._is_training[schedule]

    def end_step(self) -> str:
        """Return why this step can't be skipped, or "".

        At its first call, and between training and evaluation, a schedule runs its models once more to learn
        their shapes. That changes their buffers, so skipped steps must leave a schedule as they found it.
        """
        if not self._is_training or self._is_training == self._was_training_at_gate:
            return ""
        self._was_training_at_gate = self._is_training.copy()
        return "a pipeline's schedule is new, or has changed between training and evaluation"

    def scratch_tensors(self) -> list[Any]:
        """Return the tensors whose values no later call reads."""
        caches_and_buffers: list[Any] = []
        stages = (stage for schedule in self._is_training for stage in _stages(schedule))
        for stage in stages:
            caches_and_buffers += (getattr(stage, name) for name in _CACHES)
            for name in _RECEIVE_BUFFERS:
                for microbatch in getattr(stage, name).values():
                    caches_and_buffers += (getattr(received, "buffer", None) for received in microbatch)
        tensors = marks.tensors_in(caches_and_buffers)
        # Their gradients, local parts and bases are separate objects, which a search of the heap finds too.
        tensors += marks.tensors_in([tensor.grad for tensor in tensors if tensor.is_leaf])
        tensors += [marks.local(tensor) for tensor in tensors]
        return tensors + marks.tensors_in([tensor._base for tensor in tensors])
