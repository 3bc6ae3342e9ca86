"""What a checkpoint of the Hugging Face Trainer holds, and how that gets back into a Trainer.

    model.NAME          the model's state_dict, or an adapter's tensors as peft's file names them
    adapters.A.NAME     further adapters, such as TRL's reference
    unfrozen.NAME       parameters that are trained beside an adapter
    optimizer.state...  the optimizer's state_dict
    transformers        all of these that is no tensor, the scheduler, the scaler and the size of a step
    pretrained_files    (name, bytes) of config.json and the like
    files.RANK          (name, bytes) of the checkpoint's folder on each node
    random.RANK         each rank's random generators

Rank 0 gives all tensors that are not sharded, so the other ranks of DDP need no memory for a copy.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.errors import TensorMismatchError, UnsupportedTrainerError
from cw_snapshot.torch._adapters import load_flat, parameters_of, put_together, take_apart
from cw_snapshot.torch._checkpoints import Reader
from cw_snapshot.torch._model_parts import (
    PEFT_PREFIX,
    AdapterCapture,
    adapter_names,
    adapter_state,
    peft_module,
    pretrained_files,
    unfrozen_parameters,
)
from cw_snapshot.torch._staging import local_tensor

_OUTLINE = "transformers"


class StateCapture:
    """Collects this rank's part of a Trainer's checkpoints."""

    def __init__(self) -> None:
        self._adapters = AdapterCapture()

    def of(self, trainer: Any) -> dict[str, Any]:
        args = trainer.args
        model = _model_of(trainer)
        nested = self._adapters.of(model) if adapter_names(model) else {"model": model.state_dict()}
        nested["step_size"] = (args.world_size, trainer.get_total_train_batch_size(args))
        if not args.save_only_model:
            scaler = trainer.accelerator.scaler
            nested["optimizer"] = trainer.optimizer.state_dict()
            nested["scheduler"] = trainer.lr_scheduler.state_dict()
            nested["scaler"] = None if scaler is None else scaler.state_dict()
            _refuse_other_shards(nested["optimizer"], parameters_of(trainer.optimizer))
        outline, places, state = take_apart(nested)
        if args.process_index == 0:
            state[_OUTLINE] = (outline, places, getattr(nested["model"], "_metadata", None))
            state["pretrained_files"] = pretrained_files(model)
        else:
            state = {name: one for name, one in state.items() if isinstance(one, DTensor)}
        if not args.save_only_model:
            state[f"random.{args.process_index}"] = _random_state(args)
        return state


class StoredCheckpoint:
    """A checkpoint that is being loaded. Each rank loads alone, so all must be given the same id."""

    def __init__(self, reader: Reader, id_: str, rank: int) -> None:
        self._reader = reader
        reader.reset(id_)
        self._stored = reader.read_metadata()
        self.label = self._stored.storage_meta.checkpoint_id or id_
        if _OUTLINE not in self._stored.state_dict_metadata:
            raise UsageError(
                what=f"{self.label} was not saved through TrainerCheckpoints, so it lacks the Trainer's "
                "state. Give this run a name of its own in the repository. To continue a checkpoint that the "
                "Trainer saved by itself, don't import it: pass its folder as resume_from_checkpoint."
            )
        own = f"random.{rank}"
        values = self._load({}, lambda name: name in (_OUTLINE, own) or name.startswith("files."))
        self._outline, self._places, self._module_versions = values.pop(_OUTLINE)
        self._random = values.pop(own, None)
        # Rank 0's come last, and replace those of other nodes.
        self.files = {name: data for key in sorted(values, reverse=True) for name, data in values[key]}
        self.ranks, self.samples_per_step = self._outline["step_size"]
        self.has_optimizer = "optimizer" in self._outline

    def load_model(self, trainer: Any) -> None:
        model = _model_of(trainer)
        if names := adapter_names(model):
            self._load_adapters(model, names)
            return
        own = take_apart({"model": model.state_dict()})[2]
        self._require(own, ["model"])
        weights = self._part(["model"], own)["model"]
        if self._module_versions is not None:
            weights._metadata = self._module_versions
        # Most tensors are filled already. A module's state_dict may give copies, though.
        model.load_state_dict(weights)

    def load_optimizer(self, trainer: Any) -> None:
        if not self.has_optimizer:
            return
        parameters = parameters_of(trainer.optimizer)
        shards = {}
        for name, place in self._places.items():
            if place[:2] == ("optimizer", "state") and place[2] in range(len(parameters)):
                parameter = parameters[place[2]]
                about = self._stored.state_dict_metadata[name]
                if isinstance(parameter, DTensor) and getattr(about, "size", None) == parameter.shape:
                    shards[name] = torch.empty_like(parameter, dtype=about.properties.dtype)
        loaded = self._part(["optimizer", "scheduler"], shards)
        trainer.optimizer.load_state_dict(loaded["optimizer"])
        trainer.lr_scheduler.load_state_dict(loaded["scheduler"])

    def load_scaler(self, trainer: Any) -> None:
        if self._outline.get("scaler") and trainer.accelerator.scaler is not None:
            trainer.accelerator.scaler.load_state_dict(self._part(["scaler"], {})["scaler"])

    def load_random(self, trainer: Any) -> None:
        """Leave the generators of a rank that the saved run did not have as they were seeded."""
        if self._random is None:
            return
        python, numpy, cpu, device_type, devices = self._random
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(cpu)
        if device_type == trainer.args.device.type:
            for device, state in zip(_devices(trainer.args), devices, strict=False):
                torch.get_device_module(device).set_rng_state(state, device)

    def _load_adapters(self, model: Any, names: list[str]) -> None:
        first, *others = names
        own = {
            "model": adapter_state(model, first, False),
            "adapters": {name: adapter_state(model, name, False) for name in others},
            "unfrozen": unfrozen_parameters(model),
        }
        # The checkpoint may also have the embeddings, which peft adds if they were resized.
        self._require(take_apart(own)[2], ["unfrozen"])
        if list(self._outline.get("adapters", [None])) != others:
            raise self._mismatch([f"the model has the adapters {names}, and the checkpoint has others"])
        loaded = self._part(list(own), take_apart({"unfrozen": own["unfrozen"]})[2])
        for name, state in {first: loaded["model"], **loaded["adapters"]}.items():
            if isinstance(model, PreTrainedModel):
                state = {key.removeprefix(PEFT_PREFIX): one for key, one in state.items()}
            if unused := peft_module().set_peft_model_state_dict(model, state, name).unexpected_keys:
                raise UsageError(
                    what=f"The adapter of {self.label} has tensors that the model lacks, such as "
                    f"{unused[0]}. Give the model the peft configuration of the saved run."
                )

    def _require(self, own: Mapping[str, Any], whole_parts: Collection[str]) -> None:
        """Refuse unless the checkpoint has all of `own`, and in `whole_parts` nothing else."""
        faults = [
            f"the model lacks {name}"
            for name, place in self._places.items()
            if place[0] in whole_parts and name not in own
        ]
        for name, tensor in own.items():
            if name not in self._places:
                faults.append(f"the checkpoint lacks {name}")
            elif (size := getattr(self._stored.state_dict_metadata.get(name), "size", None)) is None:
                continue  # stored as several tensors
            elif size != tensor.shape:
                faults.append(f"{name} is {list(tensor.shape)} in the model, and was saved as {list(size)}")
        if faults:
            raise self._mismatch(faults)

    def _mismatch(self, faults: list[str]) -> TensorMismatchError:
        return TensorMismatchError(
            what=f"the model that is to load {self.label}",
            fix="build the model as the saved run did, or give this run another name in the repository.",
            evidence=faults[:5],
        )

    def _part(self, keys: list[str], targets: Mapping[str, Any]) -> Any:
        places = {name: place for name, place in self._places.items() if place[0] in keys}
        outline = copy.deepcopy({key: self._outline[key] for key in keys})
        return put_together(outline, places, self._load(targets, places.__contains__) if places else {})

    def _load(self, targets: Mapping[str, Any], wanted: Callable[[str], bool]) -> dict[str, Any]:
        return load_flat(self._reader, self._stored, targets, None, wanted)


def _model_of(trainer: Any) -> Any:
    return trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)


def _refuse_other_shards(optimizer_state: Mapping[str, Any], parameters: list[Any]) -> None:
    """Refuse state that a load could not give back to its rank: only the parameter tells the sharding."""
    for at, parameter in enumerate(parameters):
        if not isinstance(parameter, DTensor):
            continue
        for key, one in optimizer_state["state"].get(at, {}).items():
            if not isinstance(one, torch.Tensor) or not one.dim():
                continue
            is_alike = isinstance(one, DTensor) and one.shape == parameter.shape
            if not is_alike or type(local_tensor(one)) is not torch.Tensor:
                raise UnsupportedTrainerError(
                    what=f"its optimizer's {key} is quantized, or is not sharded like its parameter",
                    fix="with FSDP2, use an optimizer such as adamw_torch.",
                )


def _devices(args: Any) -> list[torch.device]:
    if args.n_gpu > 1:  # DataParallel
        return [torch.device(args.device.type, at) for at in range(args.n_gpu)]
    return [] if args.device.type == "cpu" else [args.device]


def _random_state(args: Any) -> tuple[Any, ...]:
    devices = [torch.get_device_module(one).get_rng_state(one) for one in _devices(args)]
    return random.getstate(), np.random.get_state(), torch.get_rng_state(), args.device.type, devices
