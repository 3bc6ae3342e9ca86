"""Turns DCP's write items into the pieces and values that a rank stores."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.torch import _subclasses
from cw_snapshot.torch._staging import Staging, bytes_of
from cw_snapshot.torch._values import checked_local_tensor, dtype_name, encode_value


def resolve_items(
    items: Iterable[Any], planner: Any
) -> tuple[dict[Piece, torch.Tensor], dict[str, Any], dict[str, list[str]]]:
    """Return the rank's tensors, its encoded objects, and the names of each subclass's inner tensors."""
    tensors: dict[Piece, torch.Tensor] = {}
    objects: dict[str, Any] = {}
    subclasses: dict[str, list[str]] = {}
    for item in items:
        name = item.index.fqn
        tensor_data = item.tensor_data
        if not tensor_data:
            objects[name] = encode_value(name, _object_of(item, planner))
            continue
        # With gradients, a DTensor gives a view of its shard, and a subclass's view may lose its context.
        with torch.no_grad():
            resolved_tensor = planner.resolve_data(item)
        flat = _subclasses.flatten(name, resolved_tensor)
        if flat:
            description, pieces = _subclasses.stored_form(flat, item)
            tensors.update(pieces)
            subclasses[name] = [piece.name for piece in pieces]
            if description:
                objects[name] = description.encode()
        else:
            tensor = checked_local_tensor(name, resolved_tensor)
            piece = Piece(
                name,
                dtype_name(tensor.dtype),
                shape=tuple(tensor_data.size),
                offsets=tuple(tensor_data.chunk.offsets),
                sizes=tuple(tensor_data.chunk.sizes),
            )
            tensors[piece] = tensor
    return tensors, objects, subclasses


def _object_of(item: Any, planner: Any) -> object:
    if hasattr(planner, "lookup_object"):
        return planner.lookup_object(item.index)
    # Another planner gives only the pickle that it has just made.
    return torch.load(io.BytesIO(planner.resolve_data(item).getvalue()), weights_only=False)


def in_host_memory(tensors: Mapping[Piece, torch.Tensor], staging: Staging) -> dict[Piece, ByteArray]:
    """Return the tensors' bytes. Only `dcp.save` gives tensors that must be copied for that."""
    for piece, tensor in tensors.items():
        if tensor.nbytes != piece.nbytes:
            raise UsageError(
                what=f"{piece.name} has the shape {list(tensor.shape)}, but DCP plans for {piece}."
            )
    scattered_bytes = sum(
        tensor.nbytes for tensor in tensors.values() if tensor.is_cpu and not tensor.is_contiguous()
    )
    if scattered_bytes:
        require_memory(scattered_bytes, "a copy of the tensors that are not contiguous")
    device_tensors = {piece: tensor for piece, tensor in tensors.items() if not tensor.is_cpu}
    copies = staging.begin(device_tensors).result() if device_tensors else {}
    return {
        piece: copies[piece] if piece in copies else bytes_of(tensor) for piece, tensor in tensors.items()
    }
