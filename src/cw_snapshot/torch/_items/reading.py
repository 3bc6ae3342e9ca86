"""Fills a state from a checkpoint, as DCP's read items ask."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed.checkpoint.planner import LoadItemType

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.streams import parsing
from cw_snapshot.torch import _subclasses
from cw_snapshot.torch._staging import bytes_of, copyable, tensor_of
from cw_snapshot.torch._values import dtype_name, dtype_named, pickled

LOAD_BUFFER = 1 << 30
"""The host memory through which a load passes what it can't read in place. A larger piece passes alone."""


def read_items(
    items: list[Any],
    planner: Any,
    entry: Entry,
    stored_objects: Mapping[str, Any],
    reading: AbstractContextManager[None],
) -> None:
    """Load the items into the planner's state.

    :param reading: surrounds the reads from the repository; see `Series.reading`.
    """
    # Whatever may be refused comes first, before the state is changed.
    with parsing(entry.name):
        objects = _plan_objects(items, stored_objects, entry, planner)
    for item, file in objects.pickles:
        planner.load_bytes(item, file)
    with reading:
        _read_tensors(entry, _planned_targets(entry, items, planner) + objects.inner, planner)
        for item, description, pieces in objects.to_rebuild:
            planner.load_bytes(item, _read_subclass(entry, description, pieces))


class _Target(NamedTuple):
    """A piece to read, and the tensor into which it belongs."""

    piece: Piece
    resolve: Callable[[], torch.Tensor]
    """Called as late as possible, since a planner may allocate the tensor."""
    item: Any = None
    """DCP's read item. None for an inner tensor of a subclass."""


class _Objects(NamedTuple):
    """The plan for loading the entries that DCP treats as objects, which include tensor subclasses."""

    pickles: list[tuple[Any, io.BytesIO]]
    """Plain values, each with its read item."""
    inner: list[_Target]
    """The inner tensors of subclasses that the state has already. They are filled in place."""
    to_rebuild: list[tuple[Any, _subclasses.StoredSubclass, dict[str, Piece]]]
    """The subclasses for which the state has no tensor: read item, description and inner tensors."""


def _plan_objects(items: Iterable[Any], stored: Mapping[str, Any], entry: Entry, planner: Any) -> _Objects:
    objects = _Objects(pickles=[], inner=[], to_rebuild=[])
    for item in items:
        name = item.storage_index.fqn
        if item.type != LoadItemType.BYTE_IO:
            continue
        description = _subclasses.description_in(stored[name])
        if description is None:
            objects.pickles.append((item, pickled(stored[name])))
            continue
        if not hasattr(planner, "state_dict"):
            raise UsageError(what=f"{name} is a tensor subclass: load it with DCP's DefaultLoadPlanner.")
        target = planner.state_dict[item.dest_index.fqn]
        if isinstance(target, torch.Tensor):
            pieces = _subclasses.pieces_to_fill(name, description, entry.tensors, target)
            objects.inner.extend(_Target(piece, tensor.detach) for piece, tensor in pieces.items())
        else:
            whole = _subclasses.pieces_to_rebuild(name, description, entry.tensors)
            objects.to_rebuild.append((item, description, whole))
    return objects


def _planned_targets(entry: Entry, items: Iterable[Any], planner: Any) -> list[_Target]:
    targets = []
    for item in items:
        if item.type != LoadItemType.BYTE_IO:
            whole = entry.tensors[item.storage_index.fqn]
            piece = replace(whole, offsets=tuple(item.storage_offsets), sizes=tuple(item.lengths))
            targets.append(_Target(piece, partial(planner.resolve_tensor, item), item))
    return targets


def _read_subclass(
    entry: Entry, description: _subclasses.StoredSubclass, pieces: Mapping[str, Piece]
) -> io.BytesIO:
    """Return a new tensor of the subclass as a pickle, since a planner takes a new value in no other form."""
    copies = 3  # the arrays, the pickle, and what the planner makes of the pickle
    require_memory(copies * sum(piece.nbytes for piece in pieces.values()), "loading tensors")
    arrays = {piece: np.empty(piece.nbytes, np.uint8) for piece in pieces.values()}
    entry.read(arrays)
    with parsing(entry.name):
        inner = {
            name: tensor_of(arrays[piece], dtype_named(piece.dtype), piece.shape)
            for name, piece in pieces.items()
        }
        file = io.BytesIO()
        torch.save(_subclasses.rebuild(description, inner), file)
    file.seek(0)
    return file


def _read_tensors(entry: Entry, targets: Iterable[_Target], planner: Any) -> None:
    """Read into each target's own memory if possible, and otherwise through buffers, in batches."""
    arrays: dict[Piece, ByteArray] = {}
    batch: list[tuple[Any, torch.Tensor, Piece, bool]] = []
    storages: set[int] = set()
    buffered_bytes = 0

    def read_batch() -> None:
        require_memory(buffered_bytes, "loading tensors")
        entry.read(arrays)
        for item, target, piece, in_place in batch:
            if not in_place:
                _copy_into(target, tensor_of(arrays[piece], dtype_named(piece.dtype), piece.sizes))
            if item is not None:
                planner.commit_tensor(item, target)
        for collection in (arrays, batch, storages):
            collection.clear()

    for piece, resolve, item in targets:
        is_batch_full = buffered_bytes > 0 and buffered_bytes + piece.nbytes > LOAD_BUFFER
        if piece in arrays or is_batch_full:  # a batch has only one array for each piece
            read_batch()
            buffered_bytes = 0
        target = resolve().detach()
        # Only one of several tied tensors is read in place: two threads must not decompress into one memory.
        in_place = _has_layout(target, piece) and target.untyped_storage().data_ptr() not in storages
        if in_place:
            storages.add(target.untyped_storage().data_ptr())
        else:
            buffered_bytes += piece.nbytes
        arrays[piece] = bytes_of(target) if in_place else np.empty(piece.nbytes, np.uint8)
        batch.append((item, target, piece, in_place))
    read_batch()


def _has_layout(target: torch.Tensor, piece: Piece) -> bool:
    """Return whether the piece's stored bytes can be read straight into the target's memory."""
    is_plain = type(target) is torch.Tensor and not (target.is_conj() or target.is_neg())
    matches_piece = (dtype_name(target.dtype), tuple(target.shape)) == (piece.dtype, piece.sizes)
    return bool(is_plain and matches_piece and target.is_cpu and target.is_contiguous())


def _copy_into(target: torch.Tensor, source: torch.Tensor) -> None:
    if type(target) is torch.Tensor:
        target, source = copyable(target, source)
    target.copy_(source)
