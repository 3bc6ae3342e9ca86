"""What a script has set up when it asks for a checkpoint. A restart of the script sets up the same."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

from cw_snapshot.torch._accelerate.loaders import length_of, total_batch_size
from cw_snapshot.torch._accelerate.state import PreparedObjects
from cw_snapshot.torch._runs import optimizer_arguments, run_arguments


def arguments_of(accelerator: Any, prepared: PreparedObjects) -> dict[str, str]:
    """Return the arguments that define the run. Call this before a load, which overwrites some of them."""
    arguments = {
        "project_dir": accelerator.project_dir and str(accelerator.project_dir),
        "gradient_accumulation_steps": accelerator.gradient_accumulation_steps,
        "mixed_precision": accelerator.mixed_precision,
        **optimizer_arguments(wrapper.optimizer for wrapper in prepared.optimizers),
    }
    for number, loader in enumerate(prepared.loaders):
        arguments[f"loaders.{number}.samples"] = length_of(loader.dataset)
        arguments[f"loaders.{number}.total_batch_size"] = total_batch_size(loader)
    return run_arguments(arguments)


class PreparedLayout(NamedTuple):
    """The facts about the prepared objects that must be the same at a load as at the save."""

    counts: dict[str, int]
    """The number of objects of each kind."""
    shapes: dict[str, str]
    """The shapes of the models' tensors, as text."""

    @classmethod
    def of(cls, prepared: PreparedObjects) -> PreparedLayout:
        shapes = {}
        for number, model in enumerate(prepared.models):
            for name, entry in model.state_dict().items():
                if isinstance(entry, torch.Tensor):
                    is_lazy = torch.nn.parameter.is_lazy(entry)
                    shapes[f"models.{number}.{name}"] = "lazy" if is_lazy else str(list(entry.shape))
        return cls(prepared.counts(), shapes)

    def differences(self, saved: PreparedLayout, *, has_load_hooks: bool) -> list[str]:
        """Return why a load into this layout would refuse the saved one."""
        at_load: dict[str, object] = {**self.counts}
        at_save: dict[str, object] = {**saved.counts}
        if not has_load_hooks:  # a hook may give the models their saved shapes
            at_load.update(self.shapes)
            at_save.update(saved.shapes)
        return [
            f"{name}: {at_load.get(name, 'absent')} at the load, {at_save.get(name, 'absent')} at the save"
            for name in at_load | at_save
            if at_load.get(name) != at_save.get(name)
        ]
