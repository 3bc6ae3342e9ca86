"""Takes a state apart for a background save, and puts it together again from copies of its tensors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch.distributed._shard.sharded_tensor import ShardedTensor
from torch.distributed.checkpoint.default_planner import create_default_local_save_plan
from torch.distributed.tensor import DTensor

from cw_snapshot.tensors.layout import ByteArray
from cw_snapshot.torch._staging import tensor_of
from cw_snapshot.torch._subclasses import FlattenedSubclass, flatten
from cw_snapshot.torch._values import checked_local_tensor, decode_value, encode_value

_Build = Callable[[Mapping[str, ByteArray]], Any]
"""Makes a part of the state again, from the copies of its tensors."""
_CONTAINERS = (torch.Tensor, Mapping, list)


def capture_value(key: str, value: Any, tensors: dict[str, torch.Tensor]) -> _Build:
    """Add a value's tensors to `tensors`, and return a function that rebuilds the value from their copies.

    This descends into containers as DCP's planner does.
    """
    if isinstance(value, ShardedTensor):
        shards = {
            tuple(shard.metadata.shard_offsets): _capture_tensor(key, shard.tensor, tensors)
            for shard in value.local_shards()
        }
        return lambda copies: _StagedShards.of(
            value, {offsets: build(copies) for offsets, build in shards.items()}
        )
    if isinstance(value, torch.Tensor):
        flat = flatten(key, value)
        if flat:
            return _capture_subclass(key, value, flat, tensors)
        build_local = _capture_tensor(key, value, tensors)
        if isinstance(value, DTensor):
            spec = value._spec
            return lambda copies: DTensor(build_local(copies), spec, requires_grad=False)
        return build_local

    prefix = f"{key}." if key else ""
    if isinstance(value, Mapping):
        fields = {name: capture_value(f"{prefix}{name}", child, tensors) for name, child in value.items()}
        return lambda copies: {name: build(copies) for name, build in fields.items()}
    if isinstance(value, list) and any(issubclass(kind, _CONTAINERS) for kind in set(map(type, value))):
        member_builders = [
            capture_value(f"{prefix}{index}", child, tensors) for index, child in enumerate(value)
        ]
        return lambda copies: [build(copies) for build in member_builders]

    # Any other value is copied by encoding it now, and decoding it later.
    encoded = encode_value(key, value)
    return lambda _copies: decode_value(encoded)


def _capture_tensor(key: str, tensor: torch.Tensor, tensors: dict[str, torch.Tensor]) -> _Build:
    local = checked_local_tensor(key, tensor)
    # The shards of a ShardedTensor have one key.
    name = f"{key} ({len(tensors)})" if key in tensors else key
    tensors[name] = tensor
    dtype = local.dtype
    shape = local.shape
    return lambda copies: tensor_of(copies[name], dtype, shape)


def _capture_subclass(
    key: str, tensor: torch.Tensor, flat: FlattenedSubclass, tensors: dict[str, torch.Tensor]
) -> _Build:
    inner = {
        name: _capture_tensor(f"{key}.{name}", inner_tensor, tensors)
        for name, inner_tensor in flat.inner.items()
    }

    def build(copies: Mapping[str, ByteArray]) -> torch.Tensor:
        copied = replace(flat, inner={name: build_inner(copies) for name, build_inner in inner.items()})
        # A rank has a single shard, at whichever offsets DCP finds.
        return _StagedShards.of(tensor, defaultdict(lambda: copied))

    return build


class _StagedShards(torch.Tensor):  # type: ignore[misc]
    """Copies of the shards of a subclass or of FSDP 1's ShardedTensor, as DCP's planner asks for them."""

    @classmethod
    def of(cls, original: Any, shards: Mapping[tuple[int, ...], Any]) -> torch.Tensor:
        staged = torch.empty(0).as_subclass(cls)
        staged.original = original
        staged.shards = shards
        return staged

    def __create_write_items__(self, fqn: str, _: object) -> Any:
        return create_default_local_save_plan({fqn: self.original}, is_coordinator=False).items

    def __get_tensor_shard__(self, index: Any) -> Any:
        return self.shards[tuple(index.offset)]
