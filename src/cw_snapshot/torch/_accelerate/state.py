"""The objects of an Accelerator as a checkpoint's state, and how that state gets back into the objects.

    model.NAME          the first model's state_dict, or an adapter's tensors as peft's file names them
    named.NAME          all that the training changes in a model with adapters; `frozen` has digests
    models.N.model.NAME further models, from 1 on
    optimizers.N...     the optimizers' state_dicts; also `schedulers`, `objects` and `scaler`

accelerate has no public list of what it has prepared, so `PreparedObjects.of` reads its private lists.

*Adapters* are peft's, such as LoRA. A model's *parts* are its keys above, such as `model` and `named`
(`_model_parts.py`). `take_apart` splits the nested state into its tensors by dotted name, an *outline* with
None for each tensor, and *places*: each tensor's path of keys. `stored` is DCP's metadata by name.

A load calls `targets`, reads the tensors, and then calls `restore`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.errors import TensorMismatchError, UnsupportedValueError
from cw_snapshot.torch._accelerate import legacy
from cw_snapshot.torch._adapters import Place, parameters_of, take_apart


class PreparedObjects(NamedTuple):
    """What `accelerator.save_state` would save."""

    models: list[Any]
    optimizers: list[Any]
    schedulers: list[Any]
    objects: list[Any]
    scaler: list[Any]
    """Empty without a gradient scaler."""
    loaders: list[Any]

    @classmethod
    def of(cls, accelerator: Any) -> PreparedObjects:
        for model in accelerator._models:
            if any(isinstance(module, FullyShardedDataParallel) for module in model.modules()):
                raise unsupported("FSDP1")
        return cls(
            models=[
                accelerator.unwrap_model(model, keep_torch_compile=False) for model in accelerator._models
            ],
            optimizers=accelerator._optimizers,
            schedulers=accelerator._schedulers,
            objects=accelerator._custom_objects,
            scaler=[] if accelerator.scaler is None else [accelerator.scaler],
            loaders=accelerator._dataloaders,
        )

    def counts(self) -> dict[str, int]:
        return {kind: len(objects) for kind, objects in zip(self._fields, self, strict=True)}

    def besides_models(self) -> dict[str, list[Any]]:
        return {kind: getattr(self, kind) for kind in ("optimizers", "schedulers", "objects", "scaler")}


def unsupported(what: str) -> UsageError:
    return UsageError(
        what=f"RepositoryCheckpointer does not support {what}. Use a single process, DDP or FSDP2, or save "
        "with accelerator.save_state."
    )


class PreparedStateAccess:
    """Takes the state of prepared objects, and gives it back."""

    def __init__(self) -> None:
        self._captures: dict[int, Any] = {}
        """A `PeftStateCapture` for each model with adapters, by the model's number."""

    def begin(self, prepared: PreparedObjects) -> None:
        """Hash the frozen weights of new models with adapters, so that no save has to."""
        for index, model in enumerate(prepared.models):
            if index not in self._captures and _adapter_names(model):
                self._capture_of(index).begin(model)

    def capture(self, prepared: PreparedObjects) -> dict[str, Any]:
        nested = _nest(
            self._capture_of(index).of(model) if _adapter_names(model) else {"model": model.state_dict()}
            for index, model in enumerate(prepared.models)
        )
        for kind, objects in prepared.besides_models().items():
            nested[kind] = [stateful.state_dict() for stateful in objects]
        for index, optimizer in enumerate(prepared.optimizers):
            _refuse_other_shards(f"optimizers.{index}", optimizer, nested["optimizers"][index])
        return nested

    def targets(
        self,
        prepared: PreparedObjects,
        outline: Mapping[str, Any],
        places: Mapping[str, Place],
        stored: Mapping[str, Any],
        label: str,
    ) -> dict[str, Any]:
        """Return by name the tensors that a load fills in place: the models' tensors, and all shards.

        :raises TensorMismatchError: the models have other tensors than the checkpoint.
        """
        required_parts = [
            self._required_parts(index, model, _parts_of(outline, index))
            for index, model in enumerate(prepared.models)
        ]
        _, _, targets = take_apart(_nest(required_parts))
        saved_names = _names_in_parts(required_parts, places)

        faults = [f"the model lacks {name}" for name in sorted(saved_names - set(targets))]
        for name, tensor in targets.items():
            if name not in saved_names:
                faults.append(f"the checkpoint lacks {name}")
                continue
            size = getattr(stored[name], "size", tensor.shape)  # a stored tensor subclass has no size
            if size != tensor.shape:
                faults.append(f"{name} is {list(tensor.shape)} in the model, and was saved as {list(size)}")
        if faults:
            raise mismatch(label, faults)

        _, _, object_tensors = take_apart(
            {"objects": [stateful.state_dict() for stateful in prepared.objects]}
        )
        targets.update(
            {name: tensor for name, tensor in object_tensors.items() if isinstance(tensor, DTensor)}
        )
        return targets | _optimizer_shards(prepared, places, stored)

    def restore(self, prepared: PreparedObjects, nested: Mapping[str, Any], versions: list[Any]) -> None:
        """Load the nested state into the prepared objects.

        :param versions: for each model, what `module_versions` gave at the save.
        """
        for index, model in enumerate(prepared.models):
            parts = _parts_of(nested, index)
            if "named" in parts:
                self._capture_of(index).restore(model, parts)
            elif _adapter_names(model):
                legacy.load_parts(model, parts)
            else:
                _load_model(model, parts, versions[index])
        for kind, objects in prepared.besides_models().items():
            for stateful, state in zip(objects, nested[kind], strict=True):
                stateful.load_state_dict(state)

    def begin_and_compare(self, prepared: PreparedObjects, nested: Mapping[str, Any]) -> list[str]:
        """After `restore`, hash the frozen weights anew. Return the names that differ from the saved run."""
        names = []
        for index, model in enumerate(prepared.models):
            parts = _parts_of(nested, index)
            if "frozen" in parts:
                names += self._capture_of(index).begin_and_compare(model, parts["frozen"])
        return names

    def _capture_of(self, index: int) -> Any:
        # accelerate's own save includes the frozen weights, so a change to them must not get lost here.
        return self._captures.setdefault(index, _hugging_face().PeftStateCapture(store_changed=True))

    def _required_parts(self, index: int, model: Any, saved: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the parts that the checkpoint must have of the model."""
        if not _adapter_names(model):
            return {"model": model.state_dict()}
        if "named" in saved:
            return dict(self._capture_of(index).targets(model, saved["named"]))
        return legacy.required_parts(model)


def _nest(models: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Put the first model's parts at the top of a state, and those of the others under `models`, by index."""
    parts = dict(enumerate(models))
    return {**parts.pop(0, {}), "models": parts}


def _parts_of(nested: Mapping[str, Any], index: int) -> Any:
    return nested["models"][index] if index else nested


def _names_in_parts(parts_by_model: list[Mapping[str, Any]], places: Mapping[str, Place]) -> set[str]:
    """Return the names of the stored tensors that lie within these parts of each model."""
    # The place of a model's tensor begins with (part,) for the first model, else ("models", index, part).
    roots: set[Place] = set()
    for index, parts in enumerate(parts_by_model):
        model_place = ("models", index) if index else ()
        roots.update((*model_place, part) for part in parts)
    return {name for name, place in places.items() if place[:1] in roots or place[:3] in roots}


def module_versions(nested: Mapping[str, Any]) -> list[Any]:
    """Return what torch keeps beside each model's state_dict. `take_apart` does not store that."""
    return [getattr(parts.get("model"), "_metadata", None) for parts in (nested, *nested["models"].values())]


def pretrained_files(prepared: PreparedObjects) -> tuple[tuple[str, bytes], ...]:
    """Return the first model's configuration, if that is a model of transformers or peft."""
    if not prepared.models or "transformers.modeling_utils" not in sys.modules:
        return ()
    files: tuple[tuple[str, bytes], ...] = _hugging_face().pretrained_files(prepared.models[0])
    return files


def mismatch(label: str, faults: list[str]) -> TensorMismatchError:
    return TensorMismatchError(
        what=f"the training that is to load {label}",
        fix="prepare and register the same objects as the saved run did, in the same order and before the "
        "load. Or give this run another name in the repository.",
        evidence=faults[:5],
    )


def _hugging_face() -> Any:
    """Return the code for transformers and peft models. That imports transformers, which is optional."""
    return importlib.import_module("cw_snapshot.torch._model_parts")


def _adapter_names(model: Any) -> list[str]:
    return _hugging_face().adapter_names(model) if getattr(model, "peft_config", None) else []


def _load_model(model: Any, parts: Mapping[str, Any], versions: Any) -> None:
    """Finish loading a model. Most tensors were filled in place, but a state_dict may have copies or extra
    state.
    """
    if versions is not None:
        parts["model"]._metadata = versions
    model.load_state_dict(parts["model"])


def _refuse_other_shards(key: str, optimizer: Any, state: Mapping[str, Any]) -> None:
    """Refuse state that a load could not give back to its rank: only the parameter tells the sharding."""
    for index, parameter in enumerate(parameters_of(optimizer)):
        if not isinstance(parameter, DTensor):
            continue
        _, _, tensors = take_apart(state["state"].get(index, {}))
        for name, tensor in tensors.items():
            if not tensor.dim():  # a scalar, such as the step count
                continue
            if not isinstance(tensor, DTensor) or tensor.shape != parameter.shape:
                raise UnsupportedValueError(
                    key=f"{key}.state.{index}.{name}", what="a tensor that is not sharded like its parameter"
                )


def _optimizer_shards(
    prepared: PreparedObjects, places: Mapping[str, Place], stored: Mapping[str, Any]
) -> dict[str, Any]:
    """Return an empty shard for each stored tensor of a sharded parameter. A new optimizer has no state."""
    parameters = [dict(enumerate(parameters_of(optimizer))) for optimizer in prepared.optimizers]
    shards = {}
    for name, place in places.items():
        # Such a tensor's place is ("optimizers", the optimizer's index, "state", the parameter's index, key).
        if place[0] != "optimizers" or place[2] != "state":
            continue
        _, optimizer_index, _, parameter_index, *keys = place
        parameter = parameters[optimizer_index].get(parameter_index)
        description = stored[name]
        if not isinstance(parameter, DTensor):
            continue
        if not isinstance(description, TensorStorageMetadata):
            # DCP's metadata shows a tensor subclass as an object.
            optimizer = prepared.optimizers[optimizer_index].optimizer
            shards[name] = _make_quantized_state(optimizer, parameter)[keys[0]]
        elif description.size == parameter.shape:
            shards[name] = torch.empty_like(parameter, dtype=description.properties.dtype)
        elif description.size:  # only a scalar, such as the step count, may have another shape
            raise mismatch(name, [f"{name} can't be sharded like its parameter"])
    return shards


def _make_quantized_state(optimizer: Any, parameter: Any) -> Any:
    """Return the parameter's state. Only the optimizer can make quantized shards, in a step with lr 0."""
    if not optimizer.state:
        get_optimizer_state_dict(torch.nn.ParameterList(parameters_of(optimizer)), optimizer)
    return optimizer.state[parameter]
