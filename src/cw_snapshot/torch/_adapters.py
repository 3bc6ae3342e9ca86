"""What the adapters for trainers share: nested states, saves in the background, and pointer files.

A trainer looks at the file system to find its checkpoints. So an adapter leaves a small pointer file there,
with the id of the entry, once that entry is durable.

An *adapter* is our integration with a trainer, such as Lightning. An *entry* is a checkpoint in the
repository. DCP is `torch.distributed.checkpoint`.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from copy import copy
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint._async_thread_executor import _ThreadBasedAsyncCheckpointExecutor

from cw_snapshot._system.json_types import TypedDict
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.torch._checkpoints import Reader, Writer
from cw_snapshot.torch._saves import LateEntrySource
from cw_snapshot.torch._values import encode_value

Place = tuple[Any, ...]
"""The keys and indexes that lead to a tensor."""


def take_apart(
    nested: Mapping[str, Any], reserved: Collection[str] = ()
) -> tuple[Any, dict[str, Place], dict[str, Any]]:
    """Separate a nested state from its tensors. Return its outline, the tensors' places, and the tensors.

    The outline is a copy that has None for each tensor. The other two are by name. A tensor's name is its
    keys, joined by dots. No tensor gets a name in `reserved`.

    Store the outline and the places as one tuple, since DCP drops empty dicts and makes all keys text.
    """
    places: dict[str, Place] = {}
    tensors: dict[str, Any] = {}

    def outline(value: Any, place: Place) -> Any:
        name = ".".join(map(str, place))
        if isinstance(value, torch.Tensor):
            if name in tensors or name in reserved:
                name = f"{name} ({len(tensors)})"
            places[name] = place
            tensors[name] = value
            return None
        if type(value) is list:
            return [outline(child, (*place, index)) for index, child in enumerate(value)]
        if isinstance(value, Mapping):
            # Others, such as Lightning's AttributeDict, become plain dicts.
            fields: Any = copy(value) if type(value) in (OrderedDict, Counter, defaultdict) else {}
            for key, child in value.items():
                fields[key] = outline(child, (*place, key))
            return fields
        encode_value(name, value)  # only as a check: here a refusal can still name the key
        return value

    return outline(nested, ()), places, tensors


def put_together(outline: Any, places: Mapping[str, Place], tensors: Mapping[str, Any]) -> Any:
    """Undo `take_apart`. This fills `outline` in place and returns it."""
    for name, (*parent_keys, last_key) in places.items():
        container = outline
        for key in parent_keys:
            container = container[key]
        container[last_key] = tensors[name]
    return outline


def start_save(
    writer: Writer, state: Mapping[str, Any], label: str, group: Any, late: LateEntrySource | None = None
) -> Future[Any]:
    """Copy the state, and save it in the background with the other ranks of `group`, or alone for None.

    `dcp.async_save` does the same, but refuses a default group with only NCCL, even with `no_dist`.
    """
    staged = writer._stage(state, alone=group is None)
    if late:
        staged.add_later(late)
    saving: Future[Any] = _ThreadBasedAsyncCheckpointExecutor().execute_save(
        staged,
        storage_writer=writer,
        checkpoint_id=label,
        process_group=group,
        no_dist=group is None,
    )
    writer.synchronize_staging()
    return saving


def saved_id(saving: Future[Any]) -> str:
    """Wait for a save of `start_save`, and return its entry's id."""
    return str(saving.result().storage_meta.save_id)


def load_flat(
    reader: Reader,
    stored: Any,
    targets: Mapping[str, Any],
    group: Any,
    wanted: Callable[[str], bool] = lambda _: True,
) -> dict[str, Any]:
    """Load the wanted names of the entry whose metadata is `stored`, with `group` or alone for None.

    A tensor in `targets` is filled in place. Any other tensor is loaded whole into host memory.
    """
    state = {
        name: targets[name] if name in targets else _empty(description)
        for name, description in stored.state_dict_metadata.items()
        if wanted(name)
    }
    entry_id = stored.storage_meta.save_id
    dcp.load(state, storage_reader=reader, checkpoint_id=entry_id, process_group=group, no_dist=group is None)
    return state


class _PointerJson(TypedDict):
    schema: str
    name: str
    id: str


def pointer_start(schema: str) -> bytes:
    """Return the bytes with which each pointer file of this schema begins."""
    return json.dumps({"schema": schema}).removesuffix("}").encode()


def encode_pointer(schema: str, ref: SnapshotRef) -> bytes:
    return json.dumps(_PointerJson(schema=schema, name=ref.job, id=ref.snapshot)).encode() + b"\n"


def decode_pointer(data: bytes) -> SnapshotRef:
    pointer: _PointerJson = json.loads(data)
    return SnapshotRef(pointer["name"], pointer["id"])


def _empty(description: Any) -> torch.Tensor | None:
    if not isinstance(description, dcp.TensorStorageMetadata):
        return None
    return torch.empty(description.size, dtype=description.properties.dtype, device="cpu")


def parameters_of(optimizer: Any) -> list[Any]:
    """Return the parameters in the order in which the optimizer's state_dict numbers them."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
