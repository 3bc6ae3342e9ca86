"""A repository as the storage of `torch.distributed.checkpoint` (DCP).

Each rank stores its pieces as one manifest, and DCP's `finish` creates the commit. DCP's metadata is not
stored, since it is a pickle: the Reader makes it from the manifests.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NoReturn, Self

import numpy as np
import torch
from torch.distributed.checkpoint import metadata as dcp_metadata
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.checkpoint.staging import AsyncStager
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.documents import JsonFields
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.errors import LatestChangedError, NoEntryError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.series import LATEST, RepositoryLike, Series, check_keep_last
from cw_snapshot.tensors.streams import parsing
from cw_snapshot.torch._saves import (
    SaveInProgress,
    StagedState,
    background_future,
    refuse_process_mode,
    saves,
)
from cw_snapshot.torch._staging import bytes_of, copyable, local_tensor, tensor_of
from cw_snapshot.torch._values import check_tensor, decode_value, dtype_name, dtype_named, encode_value

LOAD_BUFFER = 1 << 30
"""The host memory through which a load passes what it can't read in place. A larger piece passes alone."""
_FilePath = str | os.PathLike[str]


def _completed(value: object) -> Any:
    future = torch.futures.Future()
    future.set_result(value)
    return future


def _label(checkpoint_id: _FilePath | None) -> str | None:
    return None if checkpoint_id is None else str(checkpoint_id)


class Writer(StorageWriter, AsyncStager):  # type: ignore[misc]
    """Saves checkpoints under `name`: `dcp.async_save(state, storage_writer=writer, checkpoint_id=label)`.

    A process makes one save at a time; the next waits. If one fails in the background, the next optimizer
    step, `dcp.async_save` or `wait` raises `SaveFailedError`, once.

    :param repository: a directory or URL, as for `--repository`.
    :param keep_last: after each save, delete all but this many checkpoints. Pinned ones stay.
    :param defer: copy parameters and optimizer state during the next forward and backward pass. Turn it off
        if anything but `optimizer.step()` changes them.
    :param key_file: with `passphrase`, opens an encrypted repository. The default is the commands' variables.
    """

    _synchronize_after_execute = False

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        keep_last: int | None = None,
        defer: bool = True,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        check_keep_last(keep_last)
        self._series = Series(
            repository, name, EntryKind.CHECKPOINT, key_file=key_file, passphrase=passphrase
        )
        self._keep_last, self._defer = keep_last, defer
        self._next, self._current = SaveInProgress(), SaveInProgress()
        self._rank = 0
        saves()  # from now on, optimizers are noted at their steps

    def wait(self) -> None:
        """Return when this process's last save has ended. Raise its failure, unless that was done before."""
        saves().wait()
        saves().staging.raise_failure()

    def close(self) -> None:
        """Do as `wait` does, and free the copy of the state. Another save would allocate it again."""
        with saves().running:
            saves().staging.close()
        saves().staging.raise_failure()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        refuse_process_mode()

    # --- called by DCP, in this order ---------------------------------------------------------

    def stage(self, state_dict: Mapping[str, Any]) -> Mapping[str, Any]:
        return StagedState(state_dict, self._series.name, self._next, self._defer)

    def reset(self, checkpoint_id: _FilePath | None = None) -> None:
        self._next.label = _label(checkpoint_id)

    def storage_meta(self) -> None:
        """Begin a save: this is DCP's first call in each, and comes before its collectives."""
        self._current.take_over(self._next)
        if not self._current.staged:
            if future := background_future():  # with a stager of the caller's
                saves().running.acquire()
                saves().follow(future, self._series.name)
            else:
                saves().wait()
        if self._current.error:
            raise self._current.error

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise UsageError(
                what="A Writer commits all ranks' parts together: leave out use_collectives=False."
            )
        distributed = torch.distributed.is_available() and torch.distributed.is_initialized()
        self._rank = kwargs.get("rank", torch.distributed.get_rank() if distributed else 0)

    def prepare_local_plan(self, plan: Any) -> Any:
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> list[Any]:
        return plans

    def write_data(self, plan: Any, planner: Any) -> Any:
        tensors: dict[Piece, torch.Tensor] = {}
        objects: dict[str, Any] = {}
        for item in plan.items:
            name = item.index.fqn
            if about := item.tensor_data:
                check_tensor(name, tensor := local_tensor(planner.resolve_data(item)))
                box = (tuple(one) for one in (about.size, about.chunk.offsets, about.chunk.sizes))
                tensors[Piece(name, dtype_name(tensor.dtype), *box)] = tensor
            else:
                objects[name] = encode_value(name, _object_of(item, planner))
        paths = plan.planner_data if isinstance(plan.planner_data, dict) else {}
        names = dict.fromkeys(item.index.fqn for item in plan.items)
        metadata = {"objects": objects, "paths": {name: list(paths[name]) for name in names if name in paths}}
        stored = self._series.write(self._rank, _in_host_memory(tensors), metadata)
        return _completed([WriteResult(dcp_metadata.MetadataIndex(""), stored.stored_bytes, stored)])

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        label = self._current.label
        commit = self._series.commit([result.storage_data for (result,) in results], label, self._keep_last)
        metadata.storage_meta = dcp_metadata.StorageMeta(checkpoint_id=label, save_id=commit.snapshot)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: _FilePath) -> bool:  # noqa: ARG003
        return True


def _object_of(item: Any, planner: Any) -> object:
    if hasattr(planner, "lookup_object"):
        return planner.lookup_object(item.index)
    # Another planner gives only the pickle that it has just made.
    return torch.load(io.BytesIO(planner.resolve_data(item).getvalue()), weights_only=False)


def _in_host_memory(tensors: Mapping[Piece, torch.Tensor]) -> dict[Piece, ByteArray]:
    """Return the tensors' bytes. Only `dcp.save` gives tensors that must be copied for that."""
    for piece, tensor in tensors.items():
        if tensor.nbytes != piece.nbytes:
            raise UsageError(
                what=f"{piece.name} has the shape {list(tensor.shape)}, but DCP plans for {piece}."
            )
    scattered = sum(one.nbytes for one in tensors.values() if one.is_cpu and not one.is_contiguous())
    if scattered:
        require_memory(scattered, "a copy of the tensors that are not contiguous")
    elsewhere = {piece: tensor for piece, tensor in tensors.items() if not tensor.is_cpu}
    copies = saves().staging.begin(elsewhere).result() if elsewhere else {}
    return {piece: copies[piece] if piece in copies else bytes_of(one) for piece, one in tensors.items()}


class Reader(StorageReader):  # type: ignore[misc]
    """Loads a checkpoint of `name`, with any number of ranks: `dcp.load(state, storage_reader=reader)`.

    DCP's `checkpoint_id` is a label or an id; the default is the latest. The arguments are a `Writer`'s.
    """

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        self._series = Series(
            repository, name, EntryKind.CHECKPOINT, key_file=key_file, passphrase=passphrase
        )
        self._which = LATEST
        self._entry: Entry | None = None
        self._objects: dict[str, Any] = {}

    def find(self, checkpoint_id: _FilePath | None = None) -> str | None:
        """Return the id of the checkpoint that a load would read, or None if there is none."""
        saves().wait()
        try:
            return self._series.find(_label(checkpoint_id) or LATEST).snapshot
        except NoEntryError:
            return None

    # --- called by DCP, in this order ---------------------------------------------------------

    def reset(self, checkpoint_id: _FilePath | None = None) -> None:
        self._which = _label(checkpoint_id) or LATEST

    def read_metadata(self) -> Any:
        # A load changes tensors that a save may still be copying.
        saves().wait()
        which, self._which = self._which, LATEST
        commit = self._series.find(which)
        entry = self._series.open(commit)
        found, paths, objects = {}, {}, {}
        with parsing(entry.name):
            for name, tensor in entry.tensors.items():
                # As one chunk: the Entry knows which rank has stored what.
                shape = torch.Size(tensor.shape)
                chunk = dcp_metadata.ChunkStorageMetadata(torch.Size(tensor.offsets), shape)
                properties = dcp_metadata.TensorProperties(dtype_named(tensor.dtype))
                found[name] = dcp_metadata.TensorStorageMetadata(properties, shape, [chunk])
            for fields in map(JsonFields, entry.metadata):
                objects.update(fields.mapping("objects"))
                paths.update({name: _path(path) for name, path in fields.mapping("paths").items()})
        found.update({name: dcp_metadata.BytesStorageMetadata() for name in objects})
        self._which, self._entry, self._objects = which, entry, objects
        about = dcp_metadata.StorageMeta(checkpoint_id=commit.summary.get("label"), save_id=commit.snapshot)
        return dcp_metadata.Metadata(found, planner_data=paths, storage_meta=about)

    def set_up_storage_reader(self, metadata: Any, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        # DCP calls `reset` only for a load that names a checkpoint.
        self._which = LATEST

    def prepare_local_plan(self, plan: Any) -> Any:
        assert self._entry
        return replace(plan, storage_data=self._entry.name)

    def prepare_global_plan(self, plans: list[Any]) -> list[Any]:
        if len(found := {plan.storage_data for plan in plans}) > 1:
            raise LatestChangedError(evidence=sorted(map(str, found)))
        return plans

    def read_data(self, plan: Any, planner: Any) -> Any:
        entry, self._entry = self._entry, None
        assert entry
        for item in plan.items:
            if item.type == LoadItemType.BYTE_IO:
                with parsing(entry.name):
                    value = decode_value(self._objects[item.storage_index.fqn])
                # A planner takes only a pickle. This one is made here, of the few types that can be decoded.
                torch.save(value, pickled := io.BytesIO())
                pickled.seek(0)
                planner.load_bytes(item, pickled)
        _read_tensors(entry, (item for item in plan.items if item.type != LoadItemType.BYTE_IO), planner)
        return _completed(None)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: _FilePath) -> bool:  # noqa: ARG003
        return True


def _path(path: object) -> tuple[str | int, ...]:
    if not isinstance(path, list) or not all(isinstance(part, str | int) for part in path):
        raise ValueError("a key's path is no list of names and numbers")
    return tuple(path)


def _read_tensors(entry: Entry, items: Iterable[Any], planner: Any) -> None:
    """Read into each target's own memory if possible, and otherwise through buffers, in batches."""
    wanted: dict[Piece, ByteArray] = {}
    batch: list[tuple[Any, torch.Tensor, Piece, bool]] = []
    storages: set[int] = set()
    buffered = 0

    def read_batch() -> None:
        require_memory(buffered, "loading tensors")
        entry.read(wanted)
        for item, target, piece, in_place in batch:
            if not in_place:
                _copy_into(target, tensor_of(wanted[piece], dtype_named(piece.dtype), piece.sizes))
            planner.commit_tensor(item, target)
        for collection in (wanted, batch, storages):
            collection.clear()

    for item in items:
        whole = entry.tensors[item.storage_index.fqn]
        piece = replace(whole, offsets=tuple(item.storage_offsets), sizes=tuple(item.lengths))
        if piece in wanted or (buffered and buffered + piece.nbytes > LOAD_BUFFER):
            read_batch()
            buffered = 0
        target = planner.resolve_tensor(item).detach()
        # Of tied tensors only one: two threads must not decompress into the same memory.
        in_place = _has_layout(target, piece) and target.untyped_storage().data_ptr() not in storages
        if in_place:
            storages.add(target.untyped_storage().data_ptr())
        else:
            buffered += piece.nbytes
        wanted[piece] = bytes_of(target) if in_place else np.empty(piece.nbytes, np.uint8)
        batch.append((item, target, piece, in_place))
    read_batch()


def _has_layout(target: torch.Tensor, piece: Piece) -> bool:
    plain = type(target) is torch.Tensor and not (target.is_conj() or target.is_neg())
    alike = (dtype_name(target.dtype), tuple(target.shape)) == (piece.dtype, piece.sizes)
    return bool(plain and alike and target.is_cpu and target.is_contiguous())


def _copy_into(target: torch.Tensor, source: torch.Tensor) -> None:
    if type(target) is torch.Tensor:
        target, source = copyable(target, source)
    target.copy_(source)
