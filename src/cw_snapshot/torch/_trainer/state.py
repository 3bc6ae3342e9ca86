"""What a checkpoint of the Hugging Face Trainer holds, and how that gets back into a Trainer.

    model.NAME          the model's state_dict, or an adapter's tensors as peft's file names them
    adapters.A.NAME     further adapters, such as TRL's reference
    unfrozen.NAME       parameters that are trained beside an adapter
    named.NAME          with adapters: all that a training changes, by the names of the model's state_dict
    optimizer.state...  the optimizer's state_dict
    transformers        the outline and the places (see below), and the modules' versions
    pretrained_files    (name, bytes) of config.json and the like
    files.RANK          (name, bytes) of the checkpoint's folder on each node
    callback_files.RANK.NAME    the bytes of a file that a callback has written there
    tokenizer_files.NAME        the bytes of a file of the tokenizer
    batch.RANK          the digest of each rank's last batch
    random.RANK         each rank's random generators

Rank 0 gives all tensors that are not sharded, so the other ranks of DDP need no memory for a copy.

*Adapters* are peft's, such as LoRA. A save builds one nested dict, whose top-level keys are its *parts*.
`take_apart` splits it into its tensors by dotted name, their *places* (each tensor's path of keys), and the
*outline*: the same dict with None for each tensor. So the outline shows which parts exist, and has all plain
values: `scheduler`, `scaler`, the `_TrainerRunValues` and the digests `frozen`.
"""

from __future__ import annotations

import copy
import logging
import random
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed.tensor import DTensor

from cw_snapshot._system.json_types import NotRequired, TypedDict
from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.errors import TensorMismatchError, UnsupportedTrainerError
from cw_snapshot.torch._adapters import load_flat, parameters_of, put_together, take_apart
from cw_snapshot.torch._checkpoints import Reader
from cw_snapshot.torch._model_parts import (
    PeftStateCapture,
    adapter_names,
    adapter_state,
    adapter_tensor_names,
    pretrained_files,
)
from cw_snapshot.torch._staging import bytes_of, local_tensor
from cw_snapshot.torch._trainer import callback_files, legacy

_OUTLINE = "transformers"
_log = logging.getLogger("cw_snapshot")


class _TrainerRunValues(TypedDict):
    step_size: tuple[int, int]
    """The number of ranks, and the samples of one step on all of them."""
    accumulation: NotRequired[int]
    arguments: NotRequired[dict[str, str] | None]


class _LoadableShapes(NamedTuple):
    """The shapes of the tensors that a model can load, by their names in a checkpoint."""

    required: dict[str, Any]
    optional: dict[str, Any]
    strict_part: str
    """The part in which a tensor that the model lacks is a fault. In other parts it is passed over."""

    @classmethod
    def of(cls, model: Any, *, has_named_part: bool = True) -> _LoadableShapes:
        """Return the shapes for a model as it is now.

        :param has_named_part: False for a checkpoint of a release that had no part `named`.
        """
        state = model.state_dict(keep_vars=True)
        if not adapter_names(model):
            return cls(required=_shapes({"model": state}), optional={}, strict_part="model")
        if has_named_part:
            return cls._of_adapters(model, state)
        return cls(required=_shapes(legacy.required_parts(model, state)), optional={}, strict_part="unfrozen")

    @classmethod
    def _of_adapters(cls, model: Any, state: Mapping[str, Any]) -> _LoadableShapes:
        # A prompt encoder's weights come from the part `named`, and not from peft's file.
        names = [name for name in adapter_names(model) if not model.peft_config[name].is_prompt_learning]
        parts = _adapter_parts(model, state, names)
        parts["named"] = {name: state[name] for name in sorted(adapter_tensor_names(model, state))}
        return cls(required=_shapes(parts), optional=_shapes({"named": state}), strict_part="named")

    def faults(self, saved: Mapping[str, Any]) -> list[str]:
        """Return the reasons why the model can't load a checkpoint.

        :param saved: the checkpoint's shapes. None for what is stored as several tensors.
        """
        model_shapes = self.required | self.optional
        faults = []
        for name, shape in saved.items():
            if name not in model_shapes:
                if name.startswith(f"{self.strict_part}."):
                    faults.append(f"the model lacks {name}")
            elif shape not in (None, model_shapes[name]):
                faults.append(
                    f"{name} is {list(model_shapes[name])} in the model, and was saved as {list(shape)}"
                )
        return faults + [f"the checkpoint lacks {name}" for name in self.required if name not in saved]


class StateCapture:
    """Collects this rank's part of a Trainer's checkpoints."""

    def __init__(self) -> None:
        self.peft_capture = PeftStateCapture(store_changed=False)
        self._arguments: dict[str, str] | None = None
        self._loadable: _LoadableShapes | None = None
        """What each save is checked against. None before the training, and once a save has warned."""

    def before_training(self, trainer: Any) -> None:
        """Note what the model can load as the script has built it, since a restart builds it so again."""
        self._loadable = _LoadableShapes.of(_model_of(trainer))

    def begin(self, trainer: Any, arguments: dict[str, str], resumed: StoredCheckpoint | None) -> None:
        """Hash the frozen weights, now that all ranks have the same, and compare them with the saved ones."""
        self._arguments = arguments
        model = _model_of(trainer)
        if not adapter_names(model):
            return
        if resumed is None or resumed.frozen is None:
            self.peft_capture.begin(model)
            return
        differing_names = self.peft_capture.begin_and_compare(model, resumed.frozen)
        # No refusal: a base that PiSSA or a quantizer computes has other bits on another processor.
        if differing_names and trainer.args.process_index == 0:
            _log.warning(
                "The adapter of %s in the repository was trained on other frozen weights: %d differ, such as "
                "%s. Load the saved run's base model, and call set_seed before you build the model.",
                resumed.label,
                len(differing_names),
                differing_names[0],
            )

    def of(self, trainer: Any) -> dict[str, Any]:
        """Return this rank's entries of a checkpoint of the Trainer as it is now."""
        args = trainer.args
        model = _model_of(trainer)
        nested = self.peft_capture.of(model) if adapter_names(model) else {"model": model.state_dict()}
        nested |= _TrainerRunValues(
            step_size=(args.world_size, trainer.get_total_train_batch_size(args)),
            accumulation=args.gradient_accumulation_steps,
            arguments=self._arguments,
        )
        if not args.save_only_model:
            scaler = trainer.accelerator.scaler
            nested["optimizer"] = trainer.optimizer.state_dict()
            nested["scheduler"] = trainer.lr_scheduler.state_dict()
            nested["scaler"] = None if scaler is None else scaler.state_dict()
            _refuse_other_shards(nested["optimizer"], parameters_of(trainer.optimizer))

        outline, places, state = take_apart(nested)
        if args.process_index == 0:
            self._warn_unless_loadable(state)
            module_versions = getattr(nested["model"], "_metadata", None)
            state[_OUTLINE] = (outline, places, module_versions)
            state["pretrained_files"] = pretrained_files(model)
        else:
            state = {name: tensor for name, tensor in state.items() if isinstance(tensor, DTensor)}
        if not args.save_only_model:
            state[f"random.{args.process_index}"] = _random_state(args)
        return state

    def _warn_unless_loadable(self, tensors: Mapping[str, Any]) -> None:
        """Warn, once, if a restart could not load these tensors.

        The save goes on: it can be exported, and a script may rebuild the changed model for a resume.
        """
        if self._loadable is None:
            return
        faults = self._loadable.faults({name: tensor.shape for name, tensor in tensors.items()})
        if faults:
            self._loadable = None
            _log.warning(
                "A restart could not resume this checkpoint from the repository, since the training has "
                "changed the model's tensors: %s. To resume, make that change before you call train.",
                "; ".join(faults[:3]),
            )


class StoredCheckpoint:
    """A checkpoint that is being loaded. Each rank loads alone, so all must be given the same id."""

    def __init__(self, reader: Reader, id_: str, rank: int, peft_capture: PeftStateCapture) -> None:
        self._peft_capture = peft_capture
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

        random_key = f"random.{rank}"
        batch_key = f"batch.{rank}"
        values = self._load(
            {}, lambda name: name in (_OUTLINE, random_key, batch_key) or name.startswith("files.")
        )
        self.last_batch: str | None = values.pop(batch_key, None)
        self._outline, self._places, self._module_versions = values.pop(_OUTLINE)
        self._random = values.pop(random_key, None)
        # Only `files.RANK` is left. Rank 0's files come last, and replace those of other nodes.
        self.files = {name: data for key in sorted(values, reverse=True) for name, data in values[key]}

        run: _TrainerRunValues = self._outline
        self.ranks, self.samples_per_step = run["step_size"]
        self.accumulation = run.get("accumulation")
        self.arguments = run.get("arguments")
        self.has_optimizer = "optimizer" in self._outline
        self.frozen: str | None = self._outline.get("frozen")
        """The digests of the frozen weights, as JSON. None without adapters, or from an older release."""
        keys = [key for key in self._stored.state_dict_metadata if key.startswith(f"{callback_files.KEY}.")]
        # A key is `callback_files.RANK.PATH`.
        self.callback_files = {key.split(".", 2)[2]: key for key in sorted(keys, reverse=True)}
        """Each file's key, by its path in the folder."""

    def read_callback_file(self, name: str) -> memoryview:
        key = self.callback_files[name]
        return bytes_of(self._load({}, lambda other: other == key)[key]).data

    def load_model(self, trainer: Any) -> None:
        model = _model_of(trainer)
        entries = self._stored.state_dict_metadata
        shapes = {name: getattr(entries.get(name), "size", None) for name in self._places}
        faults = _LoadableShapes.of(model, has_named_part="named" in self._outline).faults(shapes)
        if faults:
            raise self._mismatch(faults)
        names = adapter_names(model)
        if names:
            self._load_adapters(model, names)
            return
        _, _, targets = take_apart({"model": model.state_dict()})
        weights = self._load_parts(["model"], targets)["model"]
        if self._module_versions is not None:
            weights._metadata = self._module_versions
        # Most tensors are filled already. A module's state_dict may give copies, though.
        model.load_state_dict(weights)

    def load_optimizer(self, trainer: Any) -> None:
        if not self.has_optimizer:
            return
        parameters = parameters_of(trainer.optimizer)
        # A new optimizer has no state, so make an empty shard for each stored tensor of a sharded parameter.
        # Such a tensor's place is ("optimizer", "state", the parameter's index, key).
        shards = {}
        for name, place in self._places.items():
            if place[:2] != ("optimizer", "state"):
                continue
            parameter_index = place[2]
            if parameter_index in range(len(parameters)):
                parameter = parameters[parameter_index]
                description = self._stored.state_dict_metadata[name]
                if isinstance(parameter, DTensor) and getattr(description, "size", None) == parameter.shape:
                    shards[name] = torch.empty_like(parameter, dtype=description.properties.dtype)
        loaded = self._load_parts(["optimizer", "scheduler"], shards)
        trainer.optimizer.load_state_dict(loaded["optimizer"])
        trainer.lr_scheduler.load_state_dict(loaded["scheduler"])

    def load_scaler(self, trainer: Any) -> None:
        if self._outline.get("scaler") and trainer.accelerator.scaler is not None:
            trainer.accelerator.scaler.load_state_dict(self._load_parts(["scaler"], {})["scaler"])

    def load_random(self, trainer: Any) -> None:
        """Restore this rank's random generators. A rank that the saved run did not have keeps its own."""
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
        if "adapters" not in self._outline or list(self._outline["adapters"]) != names[1:]:
            raise self._mismatch([f"the model has the adapters {names}, and the checkpoint has others"])
        if "named" in self._outline:
            _, _, targets = take_apart(self._peft_capture.targets(model, self._outline["named"]))
            self._peft_capture.restore(model, self._load_parts(["model", "adapters", "named"], targets))
        else:
            legacy.load_adapters(model, self._load_parts, self.label)

    def _mismatch(self, faults: list[str]) -> TensorMismatchError:
        return TensorMismatchError(
            what=f"the model that is to load {self.label}",
            fix="build the model as the saved run did, or give this run another name in the repository.",
            evidence=faults[:5],
        )

    def _load_parts(self, keys: list[str], targets: Mapping[str, Any]) -> Any:
        """Load these top-level keys of the nested state. The tensors in `targets` are filled in place."""
        places = {name: place for name, place in self._places.items() if place[0] in keys}
        outline = copy.deepcopy({key: self._outline[key] for key in keys})
        tensors = self._load(targets, lambda name: name in places) if places else {}
        return put_together(outline, places, tensors)

    def _load(self, targets: Mapping[str, Any], wanted: Callable[[str], bool]) -> dict[str, Any]:
        return load_flat(self._reader, self._stored, targets, None, wanted)


def _model_of(trainer: Any) -> Any:
    return trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)


def _adapter_parts(model: Any, state: Mapping[str, Any], names: list[str]) -> dict[str, Any]:
    """Return the parts `model` and `adapters`, with the tensors that the adapters in `names` require."""
    # The checkpoint may also have the embeddings, which peft adds if they were resized.
    adapter_tensors = {name: adapter_state(model, state, name, embeddings=False) for name in names}
    first_adapter_tensors = adapter_tensors.pop(adapter_names(model)[0], {})
    return {"model": first_adapter_tensors, "adapters": adapter_tensors}


def _shapes(nested: Mapping[str, Any]) -> dict[str, Any]:
    _, _, tensors = take_apart(nested)
    # `shape` would raise for a lazy module's parameter.
    return {name: tensor.size() for name, tensor in tensors.items()}


def _refuse_other_shards(optimizer_state: Mapping[str, Any], parameters: list[Any]) -> None:
    """Refuse state that a load could not give back to its rank: only the parameter tells the sharding."""
    for index, parameter in enumerate(parameters):
        if not isinstance(parameter, DTensor):
            continue
        for key, state_entry in optimizer_state["state"].get(index, {}).items():
            if not isinstance(state_entry, torch.Tensor) or not state_entry.dim():
                continue
            is_sharded_alike = isinstance(state_entry, DTensor) and state_entry.shape == parameter.shape
            if not is_sharded_alike or type(local_tensor(state_entry)) is not torch.Tensor:
                raise UnsupportedTrainerError(
                    what=f"its optimizer's {key} is quantized, or is not sharded like its parameter",
                    fix="with FSDP2, use an optimizer such as adamw_torch.",
                )


def _devices(args: Any) -> list[torch.device]:
    if args.n_gpu > 1:  # DataParallel
        return [torch.device(args.device.type, index) for index in range(args.n_gpu)]
    return [] if args.device.type == "cpu" else [args.device]


def _random_state(args: Any) -> tuple[Any, ...]:
    devices = [torch.get_device_module(device).get_rng_state(device) for device in _devices(args)]
    return random.getstate(), np.random.get_state(), torch.get_rng_state(), args.device.type, devices
