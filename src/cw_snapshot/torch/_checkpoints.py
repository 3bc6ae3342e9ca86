"""A repository as the storage of `torch.distributed.checkpoint` (DCP).

Each rank stores its pieces as one manifest, and DCP's `finish` creates the commit. DCP's metadata is not
stored, since it is a pickle: the Reader makes it from the manifests.

A *turn* is the right to make this process's one save at a time (`_turns.py`). An *item* is DCP's `WriteItem`
or `ReadItem`: one shard or one other value.

A *piece* is a shard of a tensor, and an `Entry` reads the pieces of one checkpoint. A *subclass* is a tensor
that wraps inner tensors, such as quantized state (`_subclasses.py`). `saves()` returns what all Writers of
the process share (`_saves.py`).

`dcp.async_save` first calls `stage` in the caller's thread, which takes the turn and copies the state. The
calls from `reset` on come in DCP's thread. `dcp.save` makes only those later calls, in the caller's thread.
So `Writer._next` and `_current` are thread-local.
"""

from __future__ import annotations

import io
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch.distributed.checkpoint import metadata as dcp_metadata
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.checkpoint.staging import AsyncStager
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult

from cw_snapshot._system.json_types import checked
from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.errors import (
    LatestChangedError,
    NoEntryError,
    SaveMismatchError,
    UnsupportedShardsError,
    UnsupportedValueError,
)
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.series import LATEST, RepositoryLike, Series, check_keep_last
from cw_snapshot.tensors.streams import CheckpointValues, RankManifest, parsing
from cw_snapshot.torch import _subclasses
from cw_snapshot.torch._dcp_thread import BackgroundSave, background_save
from cw_snapshot.torch._saves import SaveIdentity, SaveInProgress, StagedState, refuse_process_mode, saves
from cw_snapshot.torch._staging import Staging, bytes_of, copyable, tensor_of
from cw_snapshot.torch._turns import Turn
from cw_snapshot.torch._values import (
    checked_local_tensor,
    dtype_name,
    dtype_named,
    encode_value,
    pickled,
)

LOAD_BUFFER = 1 << 30
"""The host memory through which a load passes what it can't read in place. A larger piece passes alone."""
_FilePath = str | os.PathLike[str]


def _completed(value: object) -> Any:
    future = torch.futures.Future()
    future.set_result(value)
    return future


def _label(checkpoint_id: _FilePath | None) -> str | None:
    return None if checkpoint_id is None else str(checkpoint_id)


def _holding_turn(background_turn: Turn | None) -> AbstractContextManager[Turn]:
    """Hold the turn during a block. A background save has it already, and `dcp.save` waits for it here."""
    if background_turn:
        return nullcontext(background_turn)
    return saves().turns.take()


class _RankPart(NamedTuple):
    """What a rank tells the one that commits."""

    identity: SaveIdentity
    stored: RankManifest
    subclasses: Mapping[str, list[str]]
    """By key, the names of the inner tensors of each subclass of which the rank has stored a shard."""


class Writer(StorageWriter, AsyncStager):  # type: ignore[misc]
    """Saves checkpoints under `name`: `dcp.async_save(state, storage_writer=writer, checkpoint_id=label)`.

    A process makes one save at a time; the next waits. If one fails in the background, the next optimizer
    step, `dcp.async_save`, load or `wait` raises `SaveFailedError`, once. If none does, the process ends with
    status 5.

    :param repository: a directory or URL, as for `--repository`.
    :param keep_last: after each save, delete all but this many checkpoints, and free their space. Pinned ones
        stay.
    :param defer: copy parameters and optimizer state during the next forward and backward pass, and not in
        the call. With it you promise that nothing but `optimizer.step()` changes or frees them.
    :param key_file: with `passphrase`, opens an encrypted repository. The default is the commands' variables.
    """

    _synchronize_after_execute = True

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        keep_last: int | None = None,
        defer: bool = False,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        check_keep_last(keep_last)
        self._series = Series(
            repository, name, EntryKind.CHECKPOINT, key_file=key_file, passphrase=passphrase
        )
        self._keep_last = keep_last
        self._defer = defer
        self._next = SaveInProgress()
        """Collects what is known of a save before DCP begins it. `storage_meta` moves that to `_current`."""
        self._current = SaveInProgress()
        self._rank = 0
        self._staged = threading.local()
        """Its `turns` are those of this thread's staged saves that DCP is yet to start. There are several if
        a signal handler saves during a save."""
        # The first call installs the hooks on optimizers' steps, which `defer` needs before the first save.
        saves()

    def wait(self) -> None:
        """Return when this process's last save has ended. Raise its failure, unless that was done before."""
        saves().wait()

    def close(self) -> None:
        """Do as `wait` does, and free the copy of the state. Another save would allocate it again."""
        with saves().turns.take() as turn:
            saves().staging_for(turn).close()
        saves().staging.failures.raise_once()

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        refuse_process_mode()

    # --- called by DCP, in this order ---------------------------------------------------------

    def stage(self, state_dict: Mapping[str, Any]) -> Mapping[str, Any]:
        distributed = torch.distributed.is_available() and torch.distributed.is_initialized()
        return self._stage(state_dict, alone=not distributed or torch.distributed.get_world_size() == 1)

    def _stage(self, state: Mapping[str, Any], *, alone: bool) -> StagedState:
        staged = StagedState(
            state, self._series.name, self._next, self._follow, defer=self._defer, alone=alone
        )
        unfinished_turns = [turn for turn in getattr(self._staged, "turns", ()) if not turn.ended.is_set()]
        self._staged.turns = [*unfinished_turns, staged.turn]
        return staged

    def synchronize_staging(self) -> None:
        """Note that DCP has started the save's thread. This is its last call in the caller's thread."""
        turns = getattr(self._staged, "turns", None)
        if turns:
            turn = turns.pop()
            turn.hand_over()
            if turn.interrupts:  # the interrupted save must not begin beside this one
                turn.ended.wait()

    def _follow(self, save: BackgroundSave, turn: Turn) -> None:
        """In DCP's thread: give the turn to this background save, and watch for the save's end."""

        def before_repeat() -> None:
            # A repeated save calls `storage_meta` again, which expects the save in `_next`.
            self._next.take_over(self._current)

        self._next.turn = turn
        saves().follow(save, self._series.name, turn, before_repeat)

    def reset(self, checkpoint_id: _FilePath | None = None) -> None:
        self._next.label = _label(checkpoint_id)

    def storage_meta(self) -> None:
        """Begin a save: this is DCP's first call in each, and comes before its collectives."""
        save = background_save() if self._next.turn is None else None
        if save and save.in_own_pool:  # the caller gave DCP a stager of its own, so `stage` has not run
            self._follow(save, saves().turns.take())
        current = self._current
        current.take_over(self._next)
        current.written = False
        with _holding_turn(current.turn) as turn:
            is_first_try = current.identity is None
            # A signal handler's save overtakes the save that it has interrupted. Other ranks may make the two
            # saves in the other order. Count that, so that `finish` sees it in the ranks' identities.
            if turn.interrupts and is_first_try:
                saves().skipped_calls[self._series.name] += 1
        if current.identity is None:
            current.identity = saves().identity(self._series.name, current.label)
        if current.error:
            raise current.error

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
        identity = self._current.identity
        turn = self._current.turn
        if identity is None or self._current.written:
            raise UsageError(
                what="A signal handler has used this Writer during a save: give the handler its own Writer."
            )
        self._current.written = True
        tensors, objects, subclasses = _resolve(plan.items, planner)
        paths = plan.planner_data if isinstance(plan.planner_data, dict) else {}
        names = dict.fromkeys(item.index.fqn for item in plan.items)
        metadata = {"objects": objects, "paths": {name: list(paths[name]) for name in names if name in paths}}
        with _holding_turn(turn) as held_turn:
            stored = self._series.write(
                self._rank, _in_host_memory(tensors, saves().staging_for(held_turn)), metadata
            )
        # The part travels with the result, because a planner may replace the plan with a cached one.
        part = _RankPart(identity, stored, subclasses)
        return _completed([WriteResult(dcp_metadata.MetadataIndex(""), stored.stored_bytes, part)])

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        parts: list[_RankPart] = [result.storage_data for (result,) in results]
        # The lowest rank for each identity. Ranks that make the same save have the same identity.
        first_ranks = {part.identity: part.stored.rank for part in reversed(parts)}
        if len(first_ranks) > 1:
            evidence = sorted(f"rank {rank}: {identity}" for identity, rank in first_ranks.items())
            raise SaveMismatchError(evidence=evidence[:5])
        _check_subclasses(parts, metadata.state_dict_metadata)
        label = parts[0].identity.label
        commit = self._series.commit([part.stored for part in parts], label, self._keep_last)
        metadata.storage_meta = dcp_metadata.StorageMeta(checkpoint_id=label, save_id=commit.snapshot)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: _FilePath) -> bool:  # noqa: ARG003
        return True


def _resolve(
    items: Iterable[Any], planner: Any
) -> tuple[dict[Piece, torch.Tensor], dict[str, Any], dict[str, list[str]]]:
    """Return the rank's tensors, its encoded objects, and `_RankPart.subclasses`."""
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


def _check_subclasses(parts: list[_RankPart], planned: Mapping[str, Any]) -> None:
    """Refuse subclasses that no load could put together."""
    for name, shard_count in Counter(name for part in parts for name in part.subclasses).items():
        # torchao decides for each shard, by its size, whether to quantize it.
        if shard_count != len(planned[name].chunks):
            raise UnsupportedShardsError(key=name, what="quantized on some ranks only")
    for part in parts:
        for name, inner_names in part.subclasses.items():
            collisions = [inner_name for inner_name in inner_names if inner_name in planned]
            if collisions:
                raise UnsupportedValueError(
                    key=name, what=f"an inner tensor named like the key {collisions[0]}"
                )


def _object_of(item: Any, planner: Any) -> object:
    if hasattr(planner, "lookup_object"):
        return planner.lookup_object(item.index)
    # Another planner gives only the pickle that it has just made.
    return torch.load(io.BytesIO(planner.resolve_data(item).getvalue()), weights_only=False)


def _in_host_memory(tensors: Mapping[Piece, torch.Tensor], staging: Staging) -> dict[Piece, ByteArray]:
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
        self._commit: Commit | None = None
        self._objects: dict[str, Any] = {}

    def find(self, checkpoint_id: _FilePath | None = None) -> str | None:
        """Return the id of the checkpoint that a load would read, or None if there is none.

        Like a load, this waits for the process's last save, and raises its failure.
        """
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
        which = self._which
        # If this call fails, the next load must not inherit its choice. The choice is put back below on
        # success.
        self._which = LATEST
        commit = self._series.find(which)
        with self._series.reading(commit):
            entry = self._series.open(commit)

        descriptions = {}
        paths = {}
        objects = {}
        with parsing(entry.name):
            for name, tensor in entry.tensors.items():
                # As one chunk: the Entry knows which rank has stored what.
                shape = torch.Size(tensor.shape)
                chunk = dcp_metadata.ChunkStorageMetadata(torch.Size(tensor.offsets), shape)
                properties = dcp_metadata.TensorProperties(dtype_named(tensor.dtype))
                descriptions[name] = dcp_metadata.TensorStorageMetadata(properties, shape, [chunk])
            for values in entry.metadata:
                fields = checked(values, CheckpointValues, "its metadata")
                objects.update(fields["objects"])
                paths.update({name: _path(path) for name, path in fields["paths"].items()})
        descriptions.update({name: dcp_metadata.BytesStorageMetadata() for name in objects})

        self._which = which
        self._entry = entry
        self._objects = objects
        self._commit = commit
        storage_meta = dcp_metadata.StorageMeta(
            checkpoint_id=commit.summary.get("label"), save_id=commit.snapshot
        )
        return dcp_metadata.Metadata(descriptions, planner_data=paths, storage_meta=storage_meta)

    def set_up_storage_reader(self, metadata: Any, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        # DCP calls `reset` only for a load that names a checkpoint.
        self._which = LATEST

    def prepare_local_plan(self, plan: Any) -> Any:
        assert self._entry
        return replace(plan, storage_data=self._entry.name)

    def prepare_global_plan(self, plans: list[Any]) -> list[Any]:
        entry_names = {plan.storage_data for plan in plans}
        if len(entry_names) > 1:
            raise LatestChangedError(evidence=sorted(map(str, entry_names)))
        return plans

    def read_data(self, plan: Any, planner: Any) -> Any:
        entry = self._entry
        self._entry = None
        assert entry and self._commit
        # Whatever may be refused comes first, before the state is changed.
        with parsing(entry.name):
            objects = _plan_objects(plan.items, self._objects, entry, planner)
        for item, file in objects.pickles:
            planner.load_bytes(item, file)
        with self._series.reading(self._commit):
            _read_tensors(entry, _planned_targets(entry, plan.items, planner) + objects.inner, planner)
            for item, description, pieces in objects.to_rebuild:
                planner.load_bytes(item, _read_subclass(entry, description, pieces))
        return _completed(None)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: _FilePath) -> bool:  # noqa: ARG003
        return True


def _path(path: object) -> tuple[str | int, ...]:
    if not isinstance(path, list) or not all(isinstance(part, str | int) for part in path):
        raise ValueError("a key's path is not a list of names and numbers")
    return tuple(path)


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
