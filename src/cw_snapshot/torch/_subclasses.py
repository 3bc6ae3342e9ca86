"""Tensor subclasses that wrap other tensors, such as torchao's quantized optimizer state.

`__tensor_flatten__` gives the inner tensors, which are stored as ordinary pieces, and a context, which is
stored in a description (docs/internals/tensors.md). The protocol does not say how the inner tensors of shards
make up those of the whole. So shards are stored only for the classes in `_BLOCKWISE`.

A *piece* is a range of a tensor's indexes. The *blockwise* classes quantize blocks of elements: `codes` has
the quantized values, `scale` a factor for each block, and `qmap` is the table that decodes the values.

A save calls `flatten` and `stored_form`. A load fills the inner tensors of an existing subclass
(`pieces_to_fill`), or makes a new subclass if the state has none (`pieces_to_rebuild`, then `rebuild`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, NamedTuple, get_type_hints

import torch
from torch.distributed.tensor import DTensor

from cw_snapshot._system.json_types import fits
from cw_snapshot.tensors.errors import TensorMismatchError, UnsupportedShardsError, UnsupportedValueError
from cw_snapshot.tensors.layout import Piece, Shape
from cw_snapshot.torch._classes import UnstorableError, class_name, imported_class
from cw_snapshot.torch._staging import local_tensor
from cw_snapshot.torch._values import (
    checked_local_tensor,
    decode_value,
    dtype_name,
    encode_value,
    names_a_class,
    unsupported_sharding,
)

_TAG = "subclass"
_BLOCKWISE = {
    "torchao.optim.subclass_8bit.OptimState8bit",
    "torchao.optim.subclass_4bit.OptimState4bit",
    "torchao.optim.subclass_fp8.OptimStateFp8",
}
"""Their `codes` and `scale` follow the elements in C order, and `qmap` is the same in all shards."""
_BY_BLOCK = ("codes", "scale")
_TABLE = "qmap"


_Pair = Annotated[list[str], lambda pair: len(pair) == 2]


class StoredSubclass(NamedTuple):
    """A stored subclass, as a whole tensor."""

    module: str
    qualname: str
    dtype: str
    shape: list[int]
    context: Any
    """The context of `__tensor_flatten__`, as `encode_value` returns it."""
    inner: list[_Pair]
    """Pairs of an attribute and the name of its stored tensor."""

    @property
    def kind(self) -> str:
        return f"{self.module}.{self.qualname}"

    def encode(self) -> dict[str, list[Any]]:
        return {_TAG: list(self)}


_FIELD_TYPES = list(get_type_hints(StoredSubclass, include_extras=True).values())


@dataclass(frozen=True)
class FlattenedSubclass:
    """A subclass, or a rank's shard of a subclass, taken apart."""

    kind: type
    dtype: str
    sizes: Shape
    context: Any
    """The context of `__tensor_flatten__`, as `encode_value` returns it."""
    inner: Mapping[str, torch.Tensor]

    def describe(self, name: str, shape: Shape) -> StoredSubclass:
        """Return the description of the whole tensor, which has this name and shape."""
        context = self.context
        if class_name(self.kind) in _BLOCKWISE:
            # The context of 4-bit state has the shard's shape.
            whole_context = [
                torch.Size(shape) if isinstance(part, tuple | list) else part
                for part in decode_value(context)
            ]
            context = encode_value(name, whole_context)
        inner = [[attribute, f"{name}.{attribute}"] for attribute in self.inner]
        return StoredSubclass(
            self.kind.__module__, self.kind.__qualname__, self.dtype, [*shape], context, inner
        )

    def pieces(self, name: str, shape: Shape, offsets: Shape) -> dict[Piece, torch.Tensor]:
        """Return each inner tensor as a piece of the whole's inner tensor. The shard begins at `offsets`.

        :raises UnstorableError: that is not known for this shard.
        """
        pieces = {}
        for attribute, tensor in self.inner.items():
            piece = Piece.of_whole(f"{name}.{attribute}", dtype_name(tensor.dtype), tensor.shape)
            is_shard = self.sizes != shape
            if is_shard:
                self._require_sharding_by_rows(shape)
                if attribute != _TABLE:  # every shard has the whole table
                    piece = self._locate_in_whole(piece, rows=shape[0], first_row=offsets[0])
            pieces[piece] = tensor
        return pieces

    def _require_sharding_by_rows(self, shape: Shape) -> None:
        has_known_layout = class_name(self.kind) in _BLOCKWISE and {*self.inner} <= {*_BY_BLOCK, _TABLE}
        if not has_known_layout:
            raise UnstorableError(f"a sharded tensor of the class {self.kind.__name__}")
        if self.sizes[1:] != shape[1:]:
            raise UnstorableError(
                "block-quantized state that is sharded along another dimension than the first"
            )

    def _locate_in_whole(self, piece: Piece, rows: int, first_row: int) -> Piece:
        """Return where a shard's inner tensor lies in the inner tensor of the whole, which has `rows` rows.

        An inner tensor's length is proportional to the number of rows that it stands for.
        """
        inner_length = piece.sizes[0]
        shard_rows = self.sizes[0]
        length, uneven_end = divmod(inner_length * rows, shard_rows)
        start, uneven_start = divmod(inner_length * first_row, shard_rows)
        if uneven_start or uneven_end:
            raise UnstorableError("block-quantized state whose shards don't all end with a block")
        return replace(piece, shape=(length, *piece.shape[1:]), offsets=(start, *piece.offsets[1:]))


def flatten(key: str, value: Any) -> FlattenedSubclass | None:
    """Take apart a subclass, or this rank's shard of a DTensor around a subclass. None for anything else.

    :raises UnsupportedValueError: its context or an inner tensor can't be stored.
    """
    if isinstance(value, FlattenedSubclass):
        return value
    if not isinstance(value, torch.Tensor):
        return None
    local = local_tensor(value)
    if not hasattr(local, "__tensor_unflatten__"):
        return None
    # The pending result of a collective and a nested DTensor can be flattened too, but aren't stored so.
    if hasattr(local, "trigger_wait") or isinstance(local, DTensor):
        return None
    # A subclass with an address has elements of its own, which its inner tensors don't show.
    if local.data_ptr():
        return None
    if unsupported_sharding(value):
        return None

    attributes, context = local.__tensor_flatten__()
    inner = {}
    for attribute in attributes:
        tensor = getattr(local, attribute)
        if not isinstance(tensor, torch.Tensor) or isinstance(tensor, DTensor):
            raise UnsupportedValueError(key=f"{key}.{attribute}", what=f"a {class_name(type(tensor))}")
        inner[attribute] = checked_local_tensor(f"{key}.{attribute}", tensor)
    encoded = encode_value(key, context)
    return FlattenedSubclass(type(local), dtype_name(local.dtype), tuple(local.shape), encoded, inner)


def stored_form(
    flat: FlattenedSubclass, item: Any
) -> tuple[StoredSubclass | None, dict[Piece, torch.Tensor]]:
    """Return what the rank stores for DCP's write item. The first shard stores what all shards share."""
    name = item.index.fqn
    shape = tuple(item.tensor_data.size)
    offsets = tuple(item.tensor_data.chunk.offsets)
    try:
        if flat.sizes != tuple(item.tensor_data.chunk.sizes):
            raise UnstorableError(f"a {flat.kind.__name__} that has not the shape for which DCP plans")
        pieces = flat.pieces(name, shape, offsets)
    except UnstorableError as error:
        raise UnsupportedShardsError(key=name, what=str(error)) from None
    is_first_shard = not any(offsets)
    if is_first_shard:
        return flat.describe(name, shape), pieces
    return None, {piece: tensor for piece, tensor in pieces.items() if piece.name != f"{name}.{_TABLE}"}


def description_in(encoded: Any) -> StoredSubclass | None:
    """Return the description if this stored object is one. A malformed one raises ValueError."""
    if type(encoded) is not dict or list(encoded) != [_TAG]:
        return None
    if type(encoded[_TAG]) is not list or len(encoded[_TAG]) != len(StoredSubclass._fields):
        raise ValueError("a tensor subclass is not described by six parts")
    description = StoredSubclass(*encoded[_TAG])
    if not all(map(fits, description, _FIELD_TYPES)):
        raise ValueError("a part of a tensor subclass's description has the wrong type")
    return description


def pieces_to_fill(
    name: str, stored: StoredSubclass, tensors: Mapping[str, Piece], target: torch.Tensor
) -> dict[Piece, torch.Tensor]:
    """Return the inner tensors of `target`, by the stored pieces that belong into them.

    :raises TensorMismatchError: those pieces would not make `target` the stored tensor.
    """
    shape = tuple(target.shape)
    flat = flatten(name, target)
    if flat is None:
        raise _mismatch(name, stored, f"a {type(local_tensor(target)).__name__} of the shape {list(shape)}")
    description = flat.describe(name, shape)
    if _comparable(description) != _comparable(stored):
        raise _mismatch(name, stored, description)

    offsets = (0,) * len(shape)
    if isinstance(target, DTensor):
        offsets = tuple(target.__create_chunk_list__()[0].offsets)
    try:
        pieces = flat.pieces(name, shape, offsets)
    except UnstorableError as error:
        raise _mismatch(name, stored, error) from None
    for piece in pieces:
        if tensors.get(piece.name) != piece.whole:
            raise _mismatch(name, tensors.get(piece.name), piece.whole)
    return pieces


def pieces_to_rebuild(name: str, stored: StoredSubclass, tensors: Mapping[str, Piece]) -> dict[str, Piece]:
    """Return the inner tensors by attribute, for a load whose state has no tensor to fill."""
    # `__tensor_unflatten__` is the class's own code, so the checkpoint must not choose any class it likes.
    if stored.kind not in _BLOCKWISE or names_a_class(stored.context):
        raise _mismatch(name, stored, "no tensor")
    imported_class(stored.module, stored.qualname)  # refuses a missing class before the state is changed
    if not all(tensor_name in tensors for _, tensor_name in stored.inner):
        raise ValueError(f"an inner tensor of {name[:200]!r} is missing")
    return {attribute: tensors[tensor_name] for attribute, tensor_name in stored.inner}


def rebuild(stored: StoredSubclass, inner: Mapping[str, torch.Tensor]) -> torch.Tensor:
    """Return the subclass around the tensors that `pieces_to_rebuild` has named."""
    kind = imported_class(stored.module, stored.qualname)
    strides = [math.prod(stored.shape[axis + 1 :]) for axis in range(len(stored.shape))]
    try:
        return kind.__tensor_unflatten__(inner, decode_value(stored.context), stored.shape, strides)
    except (AssertionError, TypeError, LookupError, ArithmeticError, RuntimeError) as error:
        raise ValueError(f"{stored.kind} does not take its stored parts: {error!r:.200}") from error


def _comparable(description: StoredSubclass) -> StoredSubclass:
    """Return a description for comparing. Blockwise state loses its nominal dtype, which torchao's views
    change.
    """
    if description.kind not in _BLOCKWISE or type(description.context) is not list:
        return description
    context = [part for part in description.context if not (type(part) is dict and "torch.dtype" in part)]
    return description._replace(dtype="", context=context)


def _mismatch(name: str, stored: object, in_state: object) -> TensorMismatchError:
    return TensorMismatchError(
        what=f"the state's {name}, which was saved as a tensor subclass",
        fix="load into tensors of the saved class and settings. For quantized optimizer state, use the saved "
        "optimizer and block size, and a number of ranks at which each shard is quantized as at the save. "
        "The number of ranks that saved the state always fits.",
        evidence=[f"stored: {stored!s:.400}", f"in the state: {in_state!s:.400}"],
    )
