"""What the adapters save of a transformers or peft model: its adapters' tensors, and its configuration."""

from __future__ import annotations

import copy
import importlib
import tempfile
from pathlib import Path
from typing import Any

from transformers import PreTrainedModel

PEFT_PREFIX = "base_model.model."


class AdapterCapture:
    """Collects the tensors of a model's adapters, and those that are trained beside them."""

    def __init__(self) -> None:
        self._with_embeddings: dict[str, bool] = {}
        """By adapter. peft may ask the model hub to decide that, so it is asked once."""

    def of(self, model: Any) -> dict[str, Any]:
        names = adapter_names(model)
        found = {}
        for name in names:
            found[name] = adapter_state(model, name, self._with_embeddings.get(name, "auto"))
            if name not in self._with_embeddings:
                self._with_embeddings[name] = len(found[name]) > len(adapter_state(model, name, False))
        return {"model": found.pop(names[0]), "adapters": found, "unfrozen": unfrozen_parameters(model)}


def peft_module() -> Any:
    """Import peft, which only a model with adapters needs."""
    return importlib.import_module("peft")


def adapter_names(model: Any) -> list[str]:
    """Return the model's adapters. The first is the one that peft saves at the top of a folder."""
    configs = getattr(model, "peft_config", None)
    if not configs:
        return []
    if not (isinstance(model, peft_module().PeftModel) or getattr(model, "_hf_peft_config_loaded", False)):
        return []  # the Trainer saves all of such a model too
    return sorted(configs, key=lambda name: (name != "default", name))


def adapter_state(model: Any, name: str, embeddings: bool | str) -> dict[str, Any]:
    state = peft_module().get_peft_model_state_dict(
        model, adapter_name=name, save_embedding_layers=embeddings
    )
    prefix = PEFT_PREFIX if isinstance(model, PreTrainedModel) else ""  # after `model.add_adapter`
    return {prefix + key: one for key, one in state.items()}


def unfrozen_parameters(model: Any) -> dict[str, Any]:
    """Return the trained parameters that belong to no adapter. peft's file leaves them out."""
    adapters = set(model.peft_config)
    return {
        name: one.detach()
        for name, one in model.state_dict(keep_vars=True).items()
        if getattr(one, "requires_grad", False) and adapters.isdisjoint(name.split("."))
    }


def pretrained_files(model: Any) -> tuple[tuple[str, bytes], ...]:
    """Return the configuration as `save_pretrained` writes it."""
    if names := adapter_names(model):
        config = copy.copy(model.peft_config[names[0]])
        config.inference_mode = True
        with tempfile.TemporaryDirectory() as folder:
            config.save_pretrained(folder)
            return (("adapter_config.json", Path(folder, "adapter_config.json").read_bytes()),)
    if not isinstance(model, PreTrainedModel):
        return ()
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    config.dtype = str(model.dtype).removeprefix("torch.")
    configs = {"config.json": config}
    if model.can_generate():
        configs["generation_config.json"] = model.generation_config
    return tuple((name, one.to_json_string().encode()) for name, one in configs.items())
