"""The saves of this process: one at a time, each of a copy of its state, and none that fails unnoticed."""

from __future__ import annotations

import inspect
import logging
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NoReturn

import torch
from torch.distributed._shard.sharded_tensor import ShardedTensor
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.default_planner import create_default_local_save_plan
from torch.distributed.tensor import DTensor

from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.tensors.errors import SaveFailedError
from cw_snapshot.tensors.layout import ByteArray
from cw_snapshot.torch._staging import Staging, local_tensor, tensor_of
from cw_snapshot.torch._values import check_tensor, decode_value, encode_value

_Build = Callable[[Mapping[str, ByteArray]], Any]
"""Makes a part of the state again, from the copies of its tensors."""
_CONTAINERS = (torch.Tensor, Mapping, list)

_log = logging.getLogger("cw_snapshot")


class Saves:
    """What all Writers of a process share, so that a new one for each save costs no new memory."""

    def __init__(self) -> None:
        self.staging = Staging()
        self.running = threading.Lock()
        """Held from the call of a save until its end. Two would share the memory and mix collectives."""

    def wait(self) -> None:
        with self.running:
            pass

    def follow(self, future: Future[Any], name: str) -> None:
        """Release `running` when the future is done, and pass its failure on to the training loop."""

        def end(_: object) -> None:
            if error := future.exception():
                failure = SaveFailedError(name=name, evidence=_causes(error))
                failure.__cause__ = error
                self.staging.fail_next_step(failure)
            self.running.release()

        future.add_done_callback(end)


@cache
def saves() -> Saves:
    return Saves()


def _finish_at_exit() -> None:
    if saves.cache_info().currsize:
        saves().wait()
        try:
            saves().staging.raise_failure()
        except CwError as error:
            _log.error("%s", error)


# Unlike `atexit`, this runs while thread pools still take work.
threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=saves.cache_clear)


def _causes(error: BaseException) -> list[str]:
    failures = error.failures if isinstance(error, CheckpointException) else {}
    first: dict[str, int] = {}
    for rank, (cause, _) in sorted(failures.items()):
        first.setdefault(" ".join(f"{type(cause).__name__}: {cause}".split()), rank)
    return [f"rank {rank}: {text}" for text, rank in first.items()][:5] or [
        f"{type(error).__name__}: {error}"
    ]


def background_future() -> Future[Any] | None:
    """Return the future of the `dcp.async_save` that this thread runs, if it runs one.

    DCP tells a writer neither that a save has ended nor that it has failed in a planner, in a collective or
    on another rank. Only this future does, and the thread pool's frame is the one place that has it.
    """
    frame, within = inspect.currentframe(), False
    while frame:
        module = frame.f_globals.get("__name__", "")
        within = within or module.startswith("torch.distributed.checkpoint._async_")
        if within and module == "concurrent.futures.thread":
            future = getattr(frame.f_locals.get("self"), "future", None)
            if isinstance(future, Future):
                return future
        frame = frame.f_back
    return None


def refuse_process_mode() -> NoReturn:
    raise UsageError(
        what="A cw_snapshot.torch.Writer can't be sent to another process. Call dcp.async_save without "
        "async_checkpointer_type: the Writer's threads compress and hash without the GIL."
    )


@dataclass
class SaveInProgress(threading.local):
    """What a Writer knows of the save that each thread runs."""

    label: str | None = None
    staged: bool = False
    """The save holds `Saves.running` since its call."""
    error: Exception | None = None
    """Why its state could not be copied."""

    def take_over(self, other: SaveInProgress) -> None:
        """Move the fields here, so that the next save of this thread begins without them."""
        vars(self).update(vars(other))
        vars(other).update(vars(SaveInProgress()))


class StagedState(Mapping[str, Any]):
    """A state as it was when this was made. The thread that reads it first waits for the copy, and saves it.

    Making it waits for the save before, and raises that one's failure.
    """

    def __init__(self, state: Mapping[str, Any], name: str, save: SaveInProgress, defer: bool) -> None:
        self._saves, self._name, self._save = saves(), name, save
        self._label, save.label = save.label, None
        self._state: dict[str, Any] | None = None
        self._saves.running.acquire()
        # DCP may fail before it reads this.
        self._release = weakref.finalize(self, self._saves.running.release)
        try:
            staging, tensors = self._saves.staging, dict[str, torch.Tensor]()
            staging.raise_failure()
            self._build = _capture("", state, tensors)
            staging.defer = defer
            self._copied = staging.begin(tensors)
        except BaseException:
            self._release()
            raise

    def __getitem__(self, key: str) -> Any:
        return self._read()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def __reduce__(self) -> NoReturn:
        self._begin_save()
        refuse_process_mode()

    def _read(self) -> dict[str, Any]:
        if self._state is None:
            self._state = {}
            self._begin_save()
            try:
                self._state = self._build(self._copied.result())
            except Exception as error:
                # The Writer raises it in a step whose errors DCP tells the other ranks.
                self._save.error = error
        return self._state

    def _begin_save(self) -> None:
        if (future := background_future()) and self._release.detach():
            self._saves.follow(future, self._name)
            self._save.staged, self._save.label = True, self._save.label or self._label
        else:
            self._release()


def _capture(key: str, value: Any, tensors: dict[str, torch.Tensor]) -> _Build:
    """Note a value as it is now, and add its tensors to `tensors`. This descends as DCP's planner does."""
    if isinstance(value, ShardedTensor):
        shards = {
            tuple(shard.metadata.shard_offsets): _capture_tensor(key, shard.tensor, shard.tensor, tensors)
            for shard in value.local_shards()
        }
        return lambda copies: _StagedShards.of(value, {at: build(copies) for at, build in shards.items()})
    if isinstance(value, torch.Tensor):
        local = _capture_tensor(key, value, local_tensor(value), tensors)
        if isinstance(value, DTensor):
            spec = value._spec
            return lambda copies: DTensor(local(copies), spec, requires_grad=False)
        return local
    prefix = key and f"{key}."
    if isinstance(value, Mapping):
        fields = {name: _capture(f"{prefix}{name}", one, tensors) for name, one in value.items()}
        return lambda copies: {name: build(copies) for name, build in fields.items()}
    if isinstance(value, list) and any(issubclass(kind, _CONTAINERS) for kind in set(map(type, value))):
        items = [_capture(f"{prefix}{at}", one, tensors) for at, one in enumerate(value)]
        return lambda copies: [build(copies) for build in items]
    return partial(lambda encoded, _: decode_value(encoded), encode_value(key, value))


def _capture_tensor(
    key: str, given: torch.Tensor, local: torch.Tensor, tensors: dict[str, torch.Tensor]
) -> _Build:
    check_tensor(key, local)
    # The shards of a ShardedTensor have one key.
    name = f"{key} ({len(tensors)})" if key in tensors else key
    tensors[name], dtype, shape = given, local.dtype, local.shape
    return lambda copies: tensor_of(copies[name], dtype, shape)


class _StagedShards(torch.Tensor):  # type: ignore[misc]
    """Copies of a ShardedTensor's shards, as DCP's planner asks for them. FSDP 1 saves such tensors."""

    @classmethod
    def of(cls, original: Any, shards: Mapping[tuple[int, ...], torch.Tensor]) -> torch.Tensor:
        staged = torch.empty(0).as_subclass(cls)
        staged.original, staged.shards = original, shards
        return staged

    def __create_write_items__(self, fqn: str, _: object) -> Any:
        return create_default_local_save_plan({fqn: self.original}, is_coordinator=False).items

    def __get_tensor_shard__(self, index: Any) -> torch.Tensor:
        return self.shards[tuple(index.offset)]
