"""Patches safetensors' `save_file`, transformers' `generate` and torch's pipelines for the same-step hook.

It imports none of them, and patches each once the script has imported it. The wrappers come from
`patches.py`. They record these calls, so that a recovery can skip them (docs/internals/same-step.md).
"""

from __future__ import annotations

import gc
import sys
from types import FrameType
from typing import Any, Callable

import torch

from ..state.call_values import flatten
from ..state.objects import SCALARS

_ADDRESS_READERS = {
    "safetensors.torch": (
        "storage_ptr",
        "storage_size",
        "_end_ptr",
        "_filter_shared_not_shared",
        "_is_complete",
    ),
    "transformers.modeling_utils": ("_end_ptr", "_find_disjoint", "_find_identical"),
    "transformers.pytorch_utils": ("id_tensor_storage",),
    "huggingface_hub.serialization._torch": ("storage_ptr", "get_torch_storage_size", "_get_unique_id"),
    "accelerate.utils.modeling": ("id_tensor_storage",),
}
"""Functions that take a tensor's address or storage only to find tied weights before a save."""


def compares_addresses(frame: FrameType | None) -> bool:
    """Tell whether the caller of `data_ptr` or `untyped_storage` is known not to read the values."""
    while frame and frame.f_globals.get("__name__") == "torch._tensor":  # `Tensor.storage`
        frame = frame.f_back
    if not frame:
        return False
    module_name = frame.f_globals.get("__name__", "")
    return frame.f_code.co_name in _ADDRESS_READERS.get(module_name, ())


def has_callbacks(args: Any, keywords: Any) -> bool:
    """Tell whether `generate` gets more than tensors and settings, such as a streamer."""
    return not all(map(_is_tensor_or_setting, flatten((args, keywords), leaves=[])))


def _is_tensor_or_setting(leaf: Any) -> bool:
    return type(leaf) in SCALARS or torch.is_tensor(leaf) or type(leaf).__name__ == "GenerationConfig"


class LibraryPatches:
    """Wraps functions of the libraries that the script has imported so far."""

    def __init__(
        self, as_save: Callable[..., Any], as_generate: Callable[..., Any], as_schedule: Callable[..., Any]
    ) -> None:
        self._as_save = as_save
        self._as_generate = as_generate
        self._as_schedule = as_schedule
        self._has_patched_schedules = False
        self._has_patched_save = False
        self._has_patched_generate = False

    def renew(self) -> None:
        """Patch each library that has been imported since the last call."""
        self._patch_safetensors()
        self._patch_generate()
        self._patch_schedules()

    def _patch_safetensors(self) -> None:
        original = getattr(sys.modules.get("safetensors.torch"), "save_file", None)
        if not original or self._has_patched_save:
            return
        self._has_patched_save = True
        patched = self._as_save("safetensors' save_file", original, "tensors", "filename")
        # Other modules have imported the function by name, so replace it in the globals of each.
        for holder in gc.get_referrers(original):
            is_module_globals = type(holder) is dict and "__spec__" in holder
            if is_module_globals:
                holder.update({name: patched for name, member in list(holder.items()) if member is original})

    def _patch_generate(self) -> None:
        if self._has_patched_generate:
            return
        module = sys.modules.get("transformers.generation.utils")
        mixin = getattr(module, "GenerationMixin", None)
        if mixin:
            self._has_patched_generate = True
            mixin.generate = self._as_generate(mixin.generate)

    def _patch_schedules(self) -> None:
        if self._has_patched_schedules:
            return
        module = sys.modules.get("torch.distributed.pipelining.schedules")
        if module:
            self._has_patched_schedules = True
            # Many jobs import the module without using it, so a missing class must not turn the hook off.
            for name in ("PipelineScheduleSingle", "PipelineScheduleMulti"):
                schedule_class: Any = getattr(module, name, None)
                if hasattr(schedule_class, "step"):
                    schedule_class.step = self._as_schedule(schedule_class.step)
