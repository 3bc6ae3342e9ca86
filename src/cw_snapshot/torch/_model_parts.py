"""What a checkpoint has of a transformers or peft model: its tensors, and its configuration.

An *adapter* is peft's, such as LoRA, and "peft's file" is what its `save_pretrained` writes.

A peft model's state has five *parts*. Two of them divide the model's state_dict between them, for a resume:

    named     all that the training changes, by the names of the state_dict
    frozen    a *digest*, or hash, of each other tensor. Those tensors are not stored

The other three have the trained weights again, divided as peft does, for exports:

    model     the tensors of peft's file for the first adapter
    adapters  the same for each further adapter
    unfrozen  only those trained parameters that belong to no adapter. The complement of `frozen` is `named`

peft's file alone is not enough for a resume: it has a prompt encoder's output instead of its weights, and no
statistics of a BatchNorm. A tensor that is in two parts is copied once.

Frozen tensors are hashed once. To notice a change, each save compares only cheap *fingerprints* of them.
"""

from __future__ import annotations

import copy
import importlib
import itertools
import json
import logging
import operator
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from cw_snapshot.torch._staging import bytes_of, local_tensor

PEFT_PREFIX = "base_model.model."
_SMALL_BUFFER = 1 << 14
"""A buffer of up to so many elements is always stored. A larger one may be a quantized frozen weight."""
_SAMPLES = 16
"""The elements of each frozen tensor that a save looks at."""
_log = logging.getLogger("cw_snapshot")


class AdapterCapture:
    """Collects the tensors of a model's adapters, and those that are trained beside them."""

    def __init__(self) -> None:
        self._with_embeddings: dict[str, bool] = {}
        """By adapter, whether its file has the embeddings. Kept, since peft may ask the model hub."""

    def of(self, model: Any, state: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the parts `model`, `adapters` and `unfrozen`.

        :param state: the model's `state_dict(keep_vars=True)`, if the caller has it.
        """
        state = state or model.state_dict(keep_vars=True)
        names = adapter_names(model)
        adapter_tensors = {}
        for name in names:
            adapter_tensors[name] = adapter_state(model, state, name, self._with_embeddings.get(name, "auto"))
            if name in self._with_embeddings:
                continue
            # Find out what peft has decided for "auto".
            if model.peft_config[name].is_prompt_learning:
                # Don't call peft again: it runs the prompt encoder, whose dropout draws random numbers.
                self._with_embeddings[name] = any(key in state for key in adapter_tensors[name])
            else:
                without_embeddings = adapter_state(model, state, name, embeddings=False)
                self._with_embeddings[name] = len(adapter_tensors[name]) > len(without_embeddings)
        unfrozen = unfrozen_parameters(model, state)
        return {"model": adapter_tensors.pop(names[0]), "adapters": adapter_tensors, "unfrozen": unfrozen}


class PeftStateCapture:
    """Collects and restores what a training changes in a peft model. Make each call on all ranks.

    `begin` puts each tensor in one of the first two states. A save may move a frozen tensor to another:

        trained            stored in `named`. At first: the adapters, whatever requires gradients, small
                           buffers, extra state, and all that `restore` has loaded from `named`
        frozen, watched    becomes trained once it requires gradients. A change of its values does the same
                           for a buffer or with `store_changed`, and otherwise causes a warning
        frozen, unwatched  after that warning, all frozen tensors but buffers. Their values are not checked

    :param store_changed: store a frozen weight once it has changed, instead of warning. That may be the whole
        model: merging an adapter and taking it out again rounds the weights.
    """

    def __init__(self, *, store_changed: bool) -> None:
        self._store_changed = store_changed
        self._adapters = AdapterCapture()
        self._has_digests = False
        self._restored_names: set[str] = set()
        """The names that the loaded checkpoint had in `named`. Later checkpoints store them too."""
        self._buffers: set[str] = set()
        self._frozen_digests: dict[str, str] = {}
        """The digests of the frozen tensors, which a checkpoint leaves out."""
        self._watched_fingerprints: dict[str, list[Any]] = {}
        """The last fingerprint of each frozen tensor that is still watched for changes."""

    def begin(self, model: Any) -> None:
        """Hash the frozen weights. That reads them all, so it belongs before the training."""
        state = model.state_dict(keep_vars=True)
        buffer_ids = {id(buffer) for buffer in model.buffers()}
        self._buffers = {name for name, value in state.items() if id(value) in buffer_ids}
        small_buffers = {name for name in self._buffers if state[name].numel() <= _SMALL_BUFFER}
        trained = {name for name, value in state.items() if getattr(value, "requires_grad", False)}
        stored_names = self._restored_names | small_buffers | trained | adapter_tensor_names(model, state)
        stored_names |= {name for name in state if name.endswith("_extra_state")}
        frozen = {
            name: value
            for name, value in state.items()
            if isinstance(value, torch.Tensor) and name not in stored_names
        }
        self._frozen_digests = {name: _digest(tensor) for name, tensor in frozen.items()}
        self._watched_fingerprints = _fingerprints_of(frozen)
        self._has_digests = True

    def of(self, model: Any) -> dict[str, Any]:
        """Return the parts of an `AdapterCapture`, the tensors `named`, and the digests `frozen`."""
        if not self._has_digests:
            self.begin(model)
        state = model.state_dict(keep_vars=True)
        no_longer_frozen = [
            name for name in self._frozen_digests if name not in state or state[name].requires_grad
        ]
        for name in no_longer_frozen:
            self._count_as_trained(name)
        self._handle_changed_frozen(state)
        named = {name: _detached(value) for name, value in state.items() if not self._is_frozen(name)}
        return {**self._adapters.of(model, state), "named": named, "frozen": json.dumps(self._frozen_digests)}

    def targets(self, model: Any, saved_names: Collection[str]) -> dict[str, Any]:
        """Return the part `named` as a checkpoint must have it, with tensors that a load may fill.

        The tensors are new ones, because the load through peft overwrites the model's own.
        """
        state = model.state_dict(keep_vars=True)
        # A parameter that only this run unfreezes is not required: it still has its initial value.
        required_names = {*saved_names} | adapter_tensor_names(model, state)
        return {
            "named": {name: _empty_like(value) for name, value in state.items() if name in required_names}
        }

    def restore(self, model: Any, parts: Mapping[str, Any]) -> None:
        # peft's file may have more than the state_dict, such as SHiRA's indexes.
        for name, tensors in {adapter_names(model)[0]: parts["model"], **parts["adapters"]}.items():
            if model.peft_config[name].is_prompt_learning:
                # Only resized embeddings. peft would take the encoder's output for its weights.
                model.load_state_dict(tensors, strict=False)
            else:
                load_adapter_state(model, name, tensors)
        model.load_state_dict(parts["named"], strict=False)
        self._restored_names = {*parts["named"]}
        self._has_digests = False

    def begin_and_compare(self, model: Any, saved: str) -> list[str]:
        """Call `begin`, and return the names of the frozen weights that differ from the `saved` digests.

        Use it after `restore`, which changes which tensors are frozen.
        """
        self.begin(model)
        state = model.state_dict(keep_vars=True)
        differing_names = []
        for name, saved_digest in json.loads(saved).items():
            # A trained copy replaces such a module. It is often a new head, with random weights.
            if ".original_module." in name:
                continue
            if name not in state:
                differing_names.append(name)
                continue
            digest = self._frozen_digests.get(name) or _digest(state[name])
            if digest != saved_digest:
                differing_names.append(name)
        return differing_names

    def _handle_changed_frozen(self, state: Mapping[str, Any]) -> None:
        """Store or warn of frozen tensors that have changed. Only those with a new fingerprint are hashed."""
        watched = {name: state[name] for name in self._watched_fingerprints}
        fingerprints = _fingerprints_of(watched)
        are_touched = _on_any_shard(
            [fingerprints[name] != self._watched_fingerprints[name] for name in watched], watched.values()
        )
        self._watched_fingerprints = fingerprints
        has_warned = False
        for name in itertools.compress(watched, are_touched):
            if has_warned and name not in self._buffers:  # it could only cause a second warning
                continue
            has_changed = _digest(state[name]) != self._frozen_digests[name]
            (has_changed_on_any_rank,) = _on_any_shard([has_changed], watched.values())
            if not has_changed_on_any_rank:
                continue
            if self._store_changed or name in self._buffers:
                self._count_as_trained(name)
                continue
            _log.warning(
                "The training has changed frozen weights, such as %s. Like peft's own checkpoints, those in "
                "the repository lack them. If a resume needs the change, save it in a callback.",
                name,
            )
            has_warned = True
            self._watch_only_buffers()  # so that later saves don't warn again

    def _is_frozen(self, name: str) -> bool:
        return name in self._frozen_digests

    def _watch_only_buffers(self) -> None:
        self._watched_fingerprints = {
            name: fingerprint
            for name, fingerprint in self._watched_fingerprints.items()
            if name in self._buffers
        }

    def _count_as_trained(self, name: str) -> None:
        """Stop treating a tensor as frozen, so that this save and all later ones store it in `named`."""
        del self._frozen_digests[name]
        self._watched_fingerprints.pop(name, None)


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


def adapter_state(model: Any, state: Mapping[str, Any], name: str, embeddings: bool | str) -> dict[str, Any]:
    """Return the tensors of peft's file, out of the model's `state`."""
    with torch.no_grad():
        tensors = peft_module().get_peft_model_state_dict(
            model, dict(state), adapter_name=name, save_embedding_layers=embeddings
        )
    return {_file_prefix(model) + key: _detached(value) for key, value in tensors.items()}


def load_adapter_state(model: Any, name: str, tensors: Mapping[str, Any]) -> list[str]:
    """Undo `adapter_state`, and return the keys for which the model's state_dict has no place."""
    unprefixed = {key.removeprefix(_file_prefix(model)): value for key, value in tensors.items()}
    return list(peft_module().set_peft_model_state_dict(model, unprefixed, name).unexpected_keys)


def adapter_tensor_names(model: Any, state: Mapping[str, Any]) -> set[str]:
    adapters = set(model.peft_config)
    return {name for name in state if not adapters.isdisjoint(name.split("."))}


def unfrozen_parameters(model: Any, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the trained parameters that belong to no adapter. peft's file leaves them out."""
    adapters = set(model.peft_config)
    return {
        name: value.detach()
        for name, value in state.items()
        if getattr(value, "requires_grad", False) and adapters.isdisjoint(name.split("."))
    }


def pretrained_files(model: Any) -> tuple[tuple[str, bytes], ...]:
    """Return the configuration as `save_pretrained` writes it."""
    names = adapter_names(model)
    if names:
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
    return tuple((name, config.to_json_string().encode()) for name, config in configs.items())


def _file_prefix(model: Any) -> str:
    return PEFT_PREFIX if isinstance(model, PreTrainedModel) else ""  # after `model.add_adapter`


def _detached(value: Any) -> Any:
    return value.detach() if isinstance(value, torch.Tensor) else value


def _empty_like(value: Any) -> Any:
    """Return room for a tensor; in host memory, unless it is sharded or quantized."""
    if type(value) in (torch.Tensor, torch.nn.Parameter):
        return torch.empty_like(value, device="cpu")
    return value.detach().clone() if isinstance(value, torch.Tensor) else value


def _dense_tensors(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the dense tensors that hold this rank's values. A weight that is offloaded to disk has none."""
    tensor = local_tensor(tensor)
    if hasattr(tensor, "__tensor_flatten__"):
        inner_names, _context = tensor.__tensor_flatten__()
        for name in inner_names:
            yield from _dense_tensors(getattr(tensor, name))
    elif tensor.is_quantized:
        yield tensor.int_repr()
    elif tensor.layout is torch.strided and not tensor.is_meta:
        yield tensor.data


def _digest(tensor: torch.Tensor) -> str:
    """Hash the whole tensor, so that the number of ranks does not matter."""
    hasher = xxhash.xxh3_64()
    whole = tensor.detach().full_tensor() if isinstance(tensor, DTensor) else tensor
    for dense in _dense_tensors(whole):
        hasher.update(bytes_of(dense.cpu()).data)
    return hasher.hexdigest()


def _fingerprints_of(tensors: Mapping[str, torch.Tensor]) -> dict[str, list[Any]]:
    """Return a cheap fingerprint of each tensor: torch's count of its changes in place, and some elements.

    torch does not count a change through `.data`, which is how peft merges an adapter.
    """
    fingerprints: dict[str, list[Any]] = {}
    groups: dict[Any, list[tuple[str, torch.Tensor]]] = {}
    for name, tensor in tensors.items():
        # Quantized weights may be buffers, which DDP overwrites in each step. If their count were used, each
        # save would hash them.
        is_packed = tensor.dim() > 1 and not tensor.is_floating_point()
        fingerprints[name] = [0 if is_packed or tensor.is_inference() else tensor._version]
        for dense in _dense_tensors(tensor):
            if dense.numel():
                groups.setdefault((dense.device, dense.dtype), []).append((name, _sample(dense)))
    # One transfer from each GPU.
    for group in groups.values():
        rows = bytes_of(torch.cat([sample for _, sample in group]).cpu()).reshape(len(group), -1)
        for (name, _), row in zip(group, rows, strict=True):
            fingerprints[name].append(row.tobytes())
    return fingerprints


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of `_SAMPLES` elements that are spread over the tensor's memory."""
    if tensor.is_contiguous():
        stride = (tensor.numel() - 1) // (_SAMPLES - 1)
    else:  # along the diagonal
        steps = [(size - 1) // (_SAMPLES - 1) for size in tensor.shape]
        stride = sum(map(operator.mul, steps, tensor.stride()))
    return tensor.as_strided((_SAMPLES,), (stride,))


def _on_any_shard(flags: list[bool], tensors: Iterable[torch.Tensor]) -> list[bool]:
    """Return for each flag whether any rank has set it, if the model is sharded.

    All ranks of such a model must hash and store the same tensors.
    """
    sharded = next((tensor for tensor in tensors if isinstance(tensor, DTensor)), None)
    if sharded is None:
        return flags
    counts = torch.tensor(flags, dtype=torch.int32, device=sharded.device_mesh.device_type)
    dist.all_reduce(counts)
    return [count > 0 for count in counts.tolist()]
