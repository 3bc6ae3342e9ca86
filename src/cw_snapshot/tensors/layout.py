"""Pieces: the boxes of a tensor that ranks hold, and where their bytes lie. Pure.

A box is a range of indexes in each dimension, such as a shard of rows or of columns.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Annotated, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot._system.json_types import NotRequired, TypedDict

ByteArray = NDArray[np.uint8]
"""The elements of a piece in C order, as a flat array of bytes."""
Shape = tuple[int, ...]

MAX_DIMENSIONS = 32
MAX_TENSOR_SIZE = 1 << 48
_WRAPPERS = re.compile(r"(?<![^.])_(orig_mod|checkpoint_wrapped_module|fsdp_wrapped_module)\.")


class Dtype(NamedTuple):
    width: int
    """The bytes of an element."""
    safetensors: str | None = None
    """The name in a safetensors file, if that format has the type."""


DTYPES = {
    "bool": Dtype(1, "BOOL"),
    **{f"int{8 * width}": Dtype(width, f"I{8 * width}") for width in (1, 2, 4, 8)},
    **{f"uint{8 * width}": Dtype(width, f"U{8 * width}") for width in (1, 2, 4, 8)},
    **{f"float{8 * width}": Dtype(width, f"F{8 * width}") for width in (2, 4, 8)},
    "bfloat16": Dtype(2, "BF16"),
    "float8_e4m3fn": Dtype(1, "F8_E4M3"),
    "float8_e5m2": Dtype(1, "F8_E5M2"),
    "float8_e8m0fnu": Dtype(1, "F8_E8M0"),
    "float8_e4m3fnuz": Dtype(1, "F8_E4M3FNUZ"),
    "float8_e5m2fnuz": Dtype(1, "F8_E5M2FNUZ"),
    "float4_e2m1fn_x2": Dtype(1),
    "complex32": Dtype(4),
    "complex64": Dtype(8, "C64"),
    "complex128": Dtype(16),
}
"""The types of elements, by torch's names."""


@dataclass(frozen=True)
class Piece:
    """A box of the tensor `name`: `sizes` elements from `offsets` on, in each dimension of `shape`."""

    name: str
    dtype: str
    shape: Shape
    offsets: Shape
    sizes: Shape

    @classmethod
    def of_whole(cls, name: str, dtype: str, shape: Iterable[int]) -> Piece:
        """Return the piece that is a whole tensor."""
        sizes = tuple(shape)
        return cls(name, dtype, sizes, (0,) * len(sizes), sizes)

    @property
    def whole(self) -> Piece:
        """The tensor of which this is a piece."""
        return Piece.of_whole(self.name, self.dtype, self.shape)

    @property
    def width(self) -> int:
        """The bytes of an element."""
        return DTYPES[self.dtype].width

    @property
    def nbytes(self) -> int:
        return math.prod(self.sizes) * self.width

    def overlap(self, other: Piece) -> Piece | None:
        """Return what two pieces of a tensor have in common, or None if that is no element."""
        offsets = tuple(map(max, self.offsets, other.offsets))
        ends = map(min, self._ends(), other._ends())
        sizes = tuple(end - offset for end, offset in zip(ends, offsets, strict=True))
        return replace(self, offsets=offsets, sizes=sizes) if all(size > 0 for size in sizes) else None

    def rows(self, part: Piece) -> Piece:
        """Return `part`, a box within this piece, widened to this piece's size in all dimensions but the
        first. Its bytes are adjacent in this piece's.
        """
        offsets = part.offsets[:1] + self.offsets[1:]
        sizes = part.sizes[:1] + self.sizes[1:]
        return replace(self, offsets=offsets, sizes=sizes)

    def start_of(self, rows: Piece) -> int:
        """Return where among this piece's bytes those of `rows` begin."""
        first_row = rows.offsets[0] - self.offsets[0] if self.shape else 0
        return first_row * math.prod(self.sizes[1:]) * self.width

    def view(self, data: ByteArray, part: Piece) -> NDArray[np.uint8]:
        """Return the elements of `part` in `data`, this piece's bytes. The last dimension is their bytes."""
        starts = (offset - origin for offset, origin in zip(part.offsets, self.offsets, strict=True))
        box = tuple(slice(start, start + size) for start, size in zip(starts, part.sizes, strict=True))
        return data.reshape(*self.sizes, self.width)[box]

    def _ends(self) -> list[int]:
        return [offset + size for offset, size in zip(self.offsets, self.sizes, strict=True)]


def unwrapped_names(names: Collection[str]) -> dict[str, str]:
    """Return each tensor's name without what DDP, torch.compile and activation checkpointing add to it.

    A replica wraps its model in another way, and transformers fills the weights whose names it does not find
    with random numbers. If two names would become equal, all names stay as they are.
    """
    plain = {name: _WRAPPERS.sub("", name) for name in names}
    # DDP puts "module." before every name. If only some names have it, it is the model's own.
    while plain and all(name.startswith("module.") for name in plain.values()):
        plain = {name: plain_name.removeprefix("module.") for name, plain_name in plain.items()}
    return plain if len(set(plain.values())) == len(plain) else {name: name for name in names}


_ShapeJson = Annotated[
    list[Annotated[int, range(MAX_TENSOR_SIZE + 1)]], lambda sizes: len(sizes) <= MAX_DIMENSIONS
]


class NamedShapeJson(TypedDict):
    name: str
    shape: _ShapeJson


class PieceJson(NamedShapeJson):
    dtype: str
    # Only for a part of a tensor:
    offsets: NotRequired[_ShapeJson]
    sizes: NotRequired[_ShapeJson | None]


def encode_piece(piece: Piece) -> PieceJson:
    fields: PieceJson = {"name": piece.name, "dtype": piece.dtype, "shape": list(piece.shape)}
    if piece != piece.whole:
        fields["offsets"] = list(piece.offsets)
        fields["sizes"] = list(piece.sizes)
    return fields


def parse_piece(fields: PieceJson) -> Piece:
    """Return the piece that `encode_piece` was given. Anything else raises ValueError."""
    piece = Piece.of_whole(fields["name"], fields["dtype"], tuple(fields["shape"]))
    if piece.dtype not in DTYPES:
        raise ValueError(f"the dtype {piece.dtype[:80]!r} is unknown")
    if math.prod(max(size, 1) for size in piece.shape) * piece.width > MAX_TENSOR_SIZE:
        raise ValueError(f"{piece.name[:80]!r} is too large")
    sizes = fields.get("sizes")
    if sizes:
        if "offsets" not in fields:
            raise ValueError(f"a piece of {piece.name[:80]!r} has no offsets")
        piece = replace(piece, offsets=tuple(fields["offsets"]), sizes=tuple(sizes))
        # An empty shard may begin behind the end.
        inside = all(end <= size for end, size in zip(piece._ends(), piece.shape, strict=True))
        if piece.nbytes and not inside:
            raise ValueError(f"a piece of {piece.name[:80]!r} reaches beyond its tensor")
    return piece


def whole_tensors(pieces: Iterable[Piece]) -> dict[str, Piece]:
    """Return by name the tensors that these pieces make up.

    :raises ValueError: the pieces of a tensor disagree about it, or have more or fewer elements than it.
    """
    tensors: dict[str, Piece] = {}
    covered_bytes: dict[str, int] = {}
    for piece in pieces:
        if piece.name not in tensors:
            tensors[piece.name] = piece.whole
        whole = tensors[piece.name]
        if (whole.dtype, whole.shape) != (piece.dtype, piece.shape):
            raise ValueError(f"the ranks disagree about the dtype or shape of {piece.name[:200]!r}")
        covered_bytes[piece.name] = covered_bytes.get(piece.name, 0) + piece.nbytes
    for name, tensor in tensors.items():
        if covered_bytes[name] != tensor.nbytes:
            raise ValueError(
                f"the pieces of {name[:200]!r} have {covered_bytes[name]} bytes, not {tensor.nbytes}"
            )
    return tensors
