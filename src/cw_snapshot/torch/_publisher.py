"""Publishing versions of a model's weights for its inference replicas.

`publish` copies the tensors into host memory (`Staging`). One background thread then gives this rank's
shards, its *pieces*, to a `VersionWriter`. That stores the changes since the last version, and commits them
together with the other ranks (docs/internals/tensors.md).
"""

from __future__ import annotations

import logging
import operator
import os
import re
import threading
import weakref
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors import engine_names
from cw_snapshot.tensors.errors import PublishFailedError, UnmergedAdapterError
from cw_snapshot.tensors.folder import is_small_file
from cw_snapshot.tensors.layout import ByteArray, Piece, unwrapped_names
from cw_snapshot.tensors.publishing import VersionWriter
from cw_snapshot.tensors.series import RepositoryLike, Series, check_keep_last
from cw_snapshot.torch._failures import wait_before_exit
from cw_snapshot.torch._staging import Staging
from cw_snapshot.torch._transformers import model_facts
from cw_snapshot.torch._values import checked_local_tensor, dtype_name

if TYPE_CHECKING:
    from typing_extensions import Self

MAX_FILES_SIZE = 128 << 20
"""The most bytes of all small files together."""
_FilePath = str | os.PathLike[str]

_ROUTER_BIASES = ("*e_score_correction_bias", "*expert_bias")
"""The biases of expert routers, as transformers and as Megatron and torchtitan name them. They are never
cast: rounded, they would send tokens to other experts."""
_VERSION_LIMIT = 1 << 53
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
        number = operator.index(version)
        if 0 <= number < _VERSION_LIMIT:
            return number
    raise UsageError(what=f"version is {version!r}: give an integer from 0 on, such as the step")


def unwrapped(state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return a model's tensors by the names that they have without wrappers."""
    if not isinstance(state, Mapping) or not state:
        raise UsageError(what="the weights must be a mapping from names to tensors: give model.state_dict()")
    for name, tensor in state.items():
        if not isinstance(name, str) or not isinstance(tensor, torch.Tensor):
            raise UsageError(what=f"{name!r} is a {type(tensor).__name__}: give only tensors, by name")
    return {plain: state[name] for name, plain in unwrapped_names(state).items()}


class Publisher:
    """Publishes versions of a model's weights under `name`, each as a lossless patch to the one before.

    If one fails in the background, its future has the cause, and the next optimizer step, `publish` or
    `close` raises `PublishFailedError`, once. If none does, the process ends with status 5. The end of a
    `with` block closes the Publisher.

    :param repository: a directory or URL, as for `--repo`.
    :param dtype: the type to which floating-point tensors are cast. Narrower ones are not, nor are those that
        the model keeps wider on purpose: MoE routers' biases, what transformers keeps in float32, and
        float32 tensors of a mostly narrower model.
    :param keep_dtype: patterns as in a shell, for the names of further tensors that are not cast, such as
        `["*.A_log"]`.
    :param files: config.json and the tokenizer's files, for the replicas' folders: a folder, of which all
        files but weights are taken, or the contents by name.
    :param keep_last: after each version, delete all but this many, and free their space. Pinned ones stay.
        With None, finding the latest version costs one more S3 request per 1,000 versions.
    :param group: the ranks that publish together: a gloo group that nothing else uses. By default these are
        all ranks if the state has DTensors, and else rank 0 alone. A pipeline's ranks need a group.
    :param defer: as for a `Writer`, and so are `key_file` and `passphrase`.
    """

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        *,
        dtype: torch.dtype | None = None,
        keep_dtype: str | Sequence[str] = (),
        files: _FilePath | Mapping[str, bytes] | None = None,
        keep_last: int | None = 20,
        group: Any = None,
        defer: bool = False,
        key_file: _FilePath | None = None,
        passphrase: str | None = None,
    ) -> None:
        check_keep_last(keep_last)
        is_float_type = isinstance(dtype, torch.dtype) and dtype.is_floating_point
        if dtype is not None and not is_float_type:
            raise UsageError(what=f"dtype is {dtype!r}: give a floating-point type, such as torch.bfloat16")
        if group is not None and "gloo" not in dist.get_backend(group):
            raise UsageError(what='a Publisher needs a group of its own: dist.new_group(backend="gloo")')

        self._series = Series(repository, name, EntryKind.WEIGHTS, key_file=key_file, passphrase=passphrase)
        self._series.previous()  # refuses a name that holds something else
        self._keep_last = keep_last

        # The small files, and which tensors are cast.
        self._dtype = dtype
        self._files = _read_files(files)
        facts = model_facts(self._files, dtype)
        if facts.names != engine_names.EngineNames():
            self._files[engine_names.FILE] = facts.names.encode()
        self._in_float32 = facts.in_float32
        user_patterns = [keep_dtype] if isinstance(keep_dtype, str) else keep_dtype
        self._keep_patterns = (*_ROUTER_BIASES, *user_patterns)
        self._exempt_by_name: dict[str, bool] = {}
        """By a tensor's name, whether it is exempt from the cast. Kept so that patterns are matched once."""

        # The ranks, the copy in host memory, and the thread that stores it.
        self._group = group
        """None while this rank publishes alone. For DTensors, `_make_writer` creates a group of all ranks."""
        self._staging = Staging(defer)
        self._in_call = threading.Lock()
        self._writer: VersionWriter | None = None
        self._thread = ThreadPoolExecutor(1, "cw-snapshot publish")
        self._last_publish: Future[str] | None = None
        """The future of the last `publish`."""
        _publishers.add(self)

    def publish(self, state_dict: Mapping[str, torch.Tensor], *, version: int) -> Future[str]:
        """Publish the tensors as they are now. The future gives the version's id once replicas can see it.

        This returns once they are copied. Before that it waits if the last version is still on its way.

        :param version: a label, such as the step. It may repeat or go back: "latest" is the last published.
        """
        if not self._in_call.acquire(blocking=False):
            raise UsageError(
                what=(
                    "A signal handler or a thread has called publish while another call of publish was "
                    "copying tensors."
                )
            )
        try:
            return self._publish(unwrapped(state_dict), version_number(version))
        finally:
            self._in_call.release()

    def close(self) -> None:
        """Wait for the last version and free the host memory. Call it before `destroy_process_group`."""
        self._thread.submit(self._staging.close).result()
        self._writer = None
        self._staging.failures.raise_once()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _publish(self, state: Mapping[str, torch.Tensor], version: int) -> Future[str]:
        pieces, dtypes = self._describe(state)
        if self._last_publish:
            self._last_publish.exception()  # wait for the last version, which reads the same host memory
        self._staging.raise_before_next_copy(alone=self._group is None)
        if self._writer is None:
            self._writer = self._make_writer(state)
        try:
            copied = self._staging.begin(state, dtypes)
        except Exception as error:
            if self._group is None:
                raise
            # The other ranks will wait for this one, so fail in the background, where they learn of it.
            copied = Future()
            copied.set_exception(error)
        self._last_publish = Future()
        self._last_publish.set_running_or_notify_cancel()
        self._thread.submit(self._store, self._writer, pieces, copied, version, self._last_publish)
        return self._last_publish

    def _describe(self, state: Mapping[str, torch.Tensor]) -> tuple[list[Piece], dict[str, torch.dtype]]:
        """Check the tensors, and return this rank's pieces and the dtypes in which they are published."""
        for name, tensor in state.items():
            checked_local_tensor(name, tensor)
        # Without a config the folder is not meant for an engine, and `apply` takes any names.
        if {engine_names.MODEL_CONFIG, engine_names.ADAPTER_CONFIG} & self._files.keys():
            unmerged = engine_names.unmerged_adapter_name(state, self._files)
            if unmerged:
                raise UnmergedAdapterError(name=unmerged)
        cast_names = self._names_to_cast(state)
        dtypes = {name: self._dtype if name in cast_names else tensor.dtype for name, tensor in state.items()}
        return [piece_of(name, state[name], dtype) for name, dtype in dtypes.items()], dtypes

    def _names_to_cast(self, state: Mapping[str, torch.Tensor]) -> set[str]:
        if self._dtype is None:
            return set()
        width = self._dtype.itemsize
        floats = {name: tensor for name, tensor in state.items() if tensor.is_floating_point()}
        wide_elements = sum(tensor.numel() for tensor in floats.values() if tensor.itemsize > width)
        is_mostly_narrow = 2 * wide_elements < sum(tensor.numel() for tensor in floats.values())
        if is_mostly_narrow:  # so somebody has chosen to keep the wide tensors
            names = [name for name, tensor in floats.items() if tensor.itemsize == width]
        else:
            names = [name for name, tensor in floats.items() if tensor.itemsize >= width]
        return {name for name in names if not self._is_exempt_from_cast(name)}

    def _is_exempt_from_cast(self, name: str) -> bool:
        if name not in self._exempt_by_name:
            by_pattern = any(fnmatchcase(name, pattern) for pattern in self._keep_patterns)
            self._exempt_by_name[name] = by_pattern or any(re.search(part, name) for part in self._in_float32)
        return self._exempt_by_name[name]

    def _make_writer(self, state: Mapping[str, torch.Tensor]) -> VersionWriter:
        if self._group is None and any(isinstance(tensor, DTensor) for tensor in state.values()):
            self._group = _new_group_of_all_ranks()
        group = self._group
        if group is None:
            is_distributed = dist.is_available() and dist.is_initialized()
            if is_distributed and dist.get_rank() != 0:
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
            self._staging.failures.add(failure)
            if not visible.done():
                visible.set_exception(error)


def _new_group_of_all_ranks() -> Any:
    """Create a gloo group. That waits for all ranks, so warn if it takes long."""
    message = "publish waits for the other ranks: with DTensors, every rank must call it"
    warning = threading.Timer(_PATIENCE_SECONDS, _log.warning, [message])
    warning.start()
    try:
        return dist.new_group(backend="gloo")
    finally:
        warning.cancel()


def _read_files(files: _FilePath | Mapping[str, bytes] | None) -> dict[str, bytes]:
    too_large = UsageError(what=f"the files have more than {MAX_FILES_SIZE >> 20} MiB: give only small files")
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
            path for path in Path(files).expanduser().iterdir() if is_small_file(path.name) and path.is_file()
        ]
        if sum(path.stat().st_size for path in paths) > MAX_FILES_SIZE:
            raise too_large
        return {path.name: path.read_bytes() for path in paths}
    except OSError as error:
        raise UsageError(what=f"files must be a folder with config.json and the like: {error}") from error


def _wait_for_last_versions() -> None:
    for publisher in list(_publishers):
        publisher._thread.shutdown()


wait_before_exit(_wait_for_last_versions)
os.register_at_fork(after_in_child=_publishers.clear)
