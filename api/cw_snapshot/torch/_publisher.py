"""Publishing versions of a model's weights for its inference replicas."""

from __future__ import annotations

import logging
import operator
import os
import threading
import weakref
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors.errors import PublishFailedError
from cw_snapshot.tensors.folder import is_small_file
from cw_snapshot.tensors.layout import ByteArray, Piece, unwrapped_names
from cw_snapshot.tensors.publishing import VersionWriter
from cw_snapshot.tensors.series import RepositoryLike, Series, check_keep_last
from cw_snapshot.torch._staging import Staging, local_tensor
from cw_snapshot.torch._values import check_tensor, dtype_name

MAX_FILES_SIZE = 128 << 20
"""The most bytes of all small files together."""
_FilePath = str | os.PathLike[str]

_PATIENCE_SECONDS = 10
_log = logging.getLogger("cw_snapshot")
_publishers: weakref.WeakSet[Publisher] = weakref.WeakSet()


def piece_of(name: str, tensor: torch.Tensor, dtype: torch.dtype) -> Piece:
    """Return which box of a tensor this rank has."""
    if not isinstance(tensor, DTensor):
        return Piece.of_whole(name, dtype_name(dtype), tensor.shape)
    (chunk,) = tensor.__create_chunk_list__()
    return Piece(name, dtype_name(dtype), tuple(tensor.shape), tuple(chunk.offsets), tuple(chunk.sizes))


def version_number(version: Any) -> int:
    """Return an integer of Python, numpy or torch as an int."""
    with suppress(TypeError):
        if 0 <= (number := operator.index(version)) < 1 << 53:
            return number
    raise UsageError(what=f"version is {version!r}: give an integer from 0 on, such as the step")


def unwrapped(state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return a model's tensors by the names that they have without wrappers."""
    if not isinstance(state, Mapping) or not state:
        raise UsageError(what="weights are tensors by name: give model.state_dict()")
    for name, tensor in state.items():
        if not isinstance(name, str) or not isinstance(tensor, torch.Tensor):
            raise UsageError(what=f"{name!r} is a {type(tensor).__name__}: give only tensors, by name")
    return {plain: state[name] for name, plain in unwrapped_names(state).items()}


class Publisher:
    """Publishes versions of a model's weights under `name`, each as a lossless patch to the one before.

    If one fails in the background, its future has the cause, and the next optimizer step, `publish` or
    `close` raises `PublishFailedError`, once.

    :param repository: a directory or URL, as for `--repo`.
    :param dtype: the type to which floating-point tensors are cast, except narrower ones.
    :param files: config.json and the tokenizer's files, for the replicas' folders: a folder, of which all
        files but weights are taken, or the contents by name.
    :param keep_last: after each version, delete all but this many. Pinned ones stay.
    :param group: the ranks that publish together: a gloo group that nothing else uses. By default these are
        all ranks if the state has DTensors, and else rank 0 alone.
    :param defer: as for a `Writer`, and so are `key_file` and `passphrase`.
    """

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        dtype: torch.dtype | None = None,
        files: _FilePath | Mapping[str, bytes] | None = None,
        keep_last: int | None = 20,
        group: Any = None,
        defer: bool = True,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        check_keep_last(keep_last)
        if dtype is not None and not (isinstance(dtype, torch.dtype) and dtype.is_floating_point):
            raise UsageError(what=f"dtype is {dtype!r}: give a floating-point type, such as torch.bfloat16")
        if group is not None and "gloo" not in dist.get_backend(group):
            raise UsageError(what='a Publisher needs a group of its own: dist.new_group(backend="gloo")')
        self._series = Series(repository, name, EntryKind.WEIGHTS, key_file=key_file, passphrase=passphrase)
        self._series.previous()  # refuses a name that holds something else
        self._dtype, self._files, self._keep_last = dtype, _read_files(files), keep_last
        self._group, self._staging = group, Staging(defer)
        self._writer: VersionWriter | None = None
        self._thread = ThreadPoolExecutor(1, "cw-snapshot publish")
        self._visible: Future[str] | None = None
        _publishers.add(self)

    def publish(self, state_dict: Mapping[str, torch.Tensor], *, version: int) -> Future[str]:
        """Publish the tensors as they are now. The future gives the version's id once replicas can see it.

        This returns at once, unless the version before is still on its way.

        :param version: a label, such as the step. It may repeat or go back: "latest" is the last published.
        """
        version = version_number(version)
        state_dict = unwrapped(state_dict)
        pieces, dtypes = self._describe(state_dict)
        if self._visible:
            self._visible.exception()  # it reads the same host memory
        self._staging.raise_failure()
        self._writer = self._writer or self._make_writer(state_dict)
        try:
            copied = self._staging.begin(state_dict, dtypes)
        except Exception as error:
            if self._group is None:
                raise
            (copied := Future()).set_exception(error)  # the other ranks wait for this one
        self._visible = Future()
        self._visible.set_running_or_notify_cancel()
        self._thread.submit(self._store, self._writer, pieces, copied, version, self._visible)
        return self._visible

    def close(self) -> None:
        """Wait for the last version and free the host memory. Call it before `destroy_process_group`."""
        self._thread.submit(self._staging.close).result()
        self._writer = None
        self._staging.raise_failure()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _describe(self, state: Mapping[str, torch.Tensor]) -> tuple[list[Piece], dict[str, torch.dtype]]:
        dtypes = {}
        for name, tensor in state.items():
            check_tensor(name, local_tensor(tensor))
            wanted = self._dtype if self._dtype and tensor.is_floating_point() else tensor.dtype
            dtypes[name] = wanted if wanted.itemsize <= tensor.itemsize else tensor.dtype
        return [piece_of(name, state[name], dtype) for name, dtype in dtypes.items()], dtypes

    def _make_writer(self, state: Mapping[str, torch.Tensor]) -> VersionWriter:
        if self._group is None and any(isinstance(tensor, DTensor) for tensor in state.values()):
            waiting = "publish waits for the other ranks: with DTensors, every rank must call it"
            (warning := threading.Timer(_PATIENCE_SECONDS, _log.warning, [waiting])).start()
            try:
                self._group = dist.new_group(backend="gloo")
            finally:
                warning.cancel()
        if (group := self._group) is None:
            if dist.is_available() and dist.is_initialized() and dist.get_rank() != 0:
                raise UsageError(
                    what="The state has no DTensors, so each rank would publish a model of its own. Publish "
                    'on rank 0 alone, or give every Publisher group=dist.new_group(backend="gloo").'
                )
            return VersionWriter(self._series, files=self._files, keep_last=self._keep_last)

        def all_gather(value: Any) -> list[Any]:
            values = [None] * group.size()
            dist.all_gather_object(values, value, group)
            return values

        return VersionWriter(
            self._series,
            files=self._files,
            keep_last=self._keep_last,
            rank=group.rank(),
            all_gather=all_gather,
        )

    def _store(
        self,
        writer: VersionWriter,
        pieces: list[Piece],
        copied: Future[dict[str, ByteArray]],
        version: int,
        visible: Future[str],
    ) -> None:
        try:
            visible.set_result(
                writer.publish(lambda: {piece: copied.result()[piece.name] for piece in pieces}, version)
            )
            writer.maintain()
        except Exception as error:
            what = "is published, but the work after it failed" if visible.done() else "was not published"
            cause = " ".join(f"{type(error).__name__}: {error}".split())
            failure = PublishFailedError(version=version, name=self._series.name, what=what, evidence=[cause])
            failure.__cause__ = error
            self._staging.fail_next_step(failure)
            if not visible.done():
                visible.set_exception(error)


def _read_files(files: _FilePath | Mapping[str, bytes] | None) -> dict[str, bytes]:
    too_large = UsageError(what=f"the files have more than {MAX_FILES_SIZE >> 20} MiB: give only small ones")
    if files is None or isinstance(files, Mapping):
        for name, data in (files or {}).items():
            if not is_small_file(name) or not isinstance(data, bytes):
                raise UsageError(
                    what=f"files has {name!r}: give bytes, under plain names such as config.json"
                )
        if sum(map(len, (files or {}).values())) > MAX_FILES_SIZE:
            raise too_large
        return dict(files or {})
    try:
        paths = [
            one for one in Path(files).expanduser().iterdir() if is_small_file(one.name) and one.is_file()
        ]
        if sum(path.stat().st_size for path in paths) > MAX_FILES_SIZE:
            raise too_large
        return {path.name: path.read_bytes() for path in paths}
    except OSError as error:
        raise UsageError(what=f"files must be a folder with config.json and the like: {error}") from error


def _finish_at_exit() -> None:
    for publisher in list(_publishers):
        try:
            publisher.close()
        except CwError as error:
            _log.error("%s", error)


# Unlike `atexit`, this runs while thread pools still take work.
threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=_publishers.clear)
