"""A folder with weights as transformers, vLLM and SGLang load them: `model.safetensors` and small files.

`model.safetensors` is always one whole version, which its header names: the next is built beside it and
renamed over it. An engine may have mapped the file, so its content never changes while anybody has it open.

The file of the version before stays as a spare. Patching that saves copying the whole model for each version.
"""

from __future__ import annotations

import errno
import fcntl
import json
import mmap
import os
import re
import shutil
import signal
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np

from cw_snapshot.storage.documents import JsonFields, parse_object
from cw_snapshot.tensors.errors import WeightsFolderError
from cw_snapshot.tensors.following import Arrays, WeightsVersion
from cw_snapshot.tensors.host_memory import file_system_of, require_memory
from cw_snapshot.tensors.layout import DTYPES, Piece

MODEL = "model.safetensors"
_SPARE, _NEXT, _LOCK = ".previous", ".next", ".lock"
_WITH_LEASES = ("tmpfs", "ext4", "xfs")
"""Where a lease tells whether a file is mapped. overlayfs grants one although it is."""
_LENGTH = struct.Struct("<Q")
_METADATA_ROOM = 512
"""The bytes of a header that are kept for the version, so that another fits in the same place."""
_METADATA = re.compile(rb'\{"__metadata__":(\{[^{}]*\})')
_FILE_NAME = re.compile(r"\w[\w.+ -]{0,199}", re.ASCII)
_WEIGHTS = re.compile(r".*\.(safetensors|bin|pt|pth|gguf)(\.index\.json)?")


def is_small_file(name: str) -> bool:
    """Return whether a file of this name may be published with weights, as config.json is."""
    return bool(_FILE_NAME.fullmatch(name)) and not _WEIGHTS.fullmatch(name)


def read_version(file: Path) -> WeightsVersion | None:
    """Return what the header says; None if there is no such file, or it is not ours."""
    with suppress(FileNotFoundError, ValueError), file.open("rb") as stream:
        if found := _METADATA.match(stream.read(_LENGTH.size + _METADATA_ROOM), _LENGTH.size):
            fields = JsonFields(parse_object(found[1]))
            name, id_, number, state = (
                fields.text(f"cw_snapshot_{key}") for key in ("name", "id", "version", "state")
            )
            return WeightsVersion(name, id_, int(number) if number else None, state)
    return None


class _FileLayout:
    """Where a safetensors file has these tensors. The widest elements come first, so all are aligned."""

    def __init__(self, tensors: Sequence[Piece]) -> None:
        ordered = sorted(tensors, key=lambda tensor: (-tensor.width, tensor.name))
        ends = list(accumulate((tensor.nbytes for tensor in ordered), initial=0))
        self._places = dict(zip(ordered, ends, strict=False))
        table = {
            tensor.name: {
                "dtype": DTYPES[tensor.dtype].safetensors,
                "shape": tensor.shape,
                "data_offsets": [at, at + tensor.nbytes],
            }
            for tensor, at in self._places.items()
        }
        self._table = table
        self._start = _LENGTH.size + _METADATA_ROOM + len(_json(table))
        self._start += -self._start % mmap.PAGESIZE
        self.size = self._start + ends[-1]

    def header(self, version: WeightsVersion) -> bytes:
        metadata = {
            f"cw_snapshot_{key}": "" if value is None else str(value) for key, value in vars(version).items()
        }
        text = _json({"__metadata__": {"format": "pt", **metadata}, **self._table})
        return _LENGTH.pack(self._start - _LENGTH.size) + text.ljust(self._start - _LENGTH.size)

    def map(self, file: Path, access: int) -> Arrays:
        with file.open("r+b" if access == mmap.ACCESS_WRITE else "rb") as stream:
            data = np.frombuffer(mmap.mmap(stream.fileno(), self.size, access=access), np.uint8)
        return {tensor: data[self._start + at :][: tensor.nbytes] for tensor, at in self._places.items()}


def _json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


class FolderCopy:
    """A `WeightsCopy` in a folder, for the weights called `name`. Use it within `locked`."""

    def __init__(self, folder: str | os.PathLike[str], name: str) -> None:
        self.path, self._name = Path(folder).expanduser().absolute(), name
        self._model, self._spare, self._next = (self.path / one for one in (MODEL, _SPARE, _NEXT))
        self._layout = _FileLayout(())

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Wait for other processes that follow into this folder: a host fetches each version once.

        :raises WeightsFolderError: the folder has other weights, or can't be written.
        """
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            self._refuse_other_weights()
            with (self.path / _LOCK).open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                try:
                    yield
                finally:
                    self._next.unlink(missing_ok=True)
                    fcntl.flock(lock, fcntl.LOCK_UN)  # a child may have inherited the descriptor
        except OSError as error:
            fix = "give a folder that you may write to"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                fix = "give a folder with room for the weights twice"
            raise WeightsFolderError(folder=self.path, what=str(error), fix=fix) from error

    @property
    def version(self) -> WeightsVersion | None:
        """What `model.safetensors` is now."""
        return read_version(self._model)

    def states(self) -> Sequence[str]:
        found = (read_version(self._spare) if _is_unused(self._spare) else None, self.version)
        return [version.state for version in found if version]

    def holding(self, state: str, tensors: Sequence[Piece]) -> Arrays | None:
        layout, version = _FileLayout(tensors), self.version
        if version and version.state == state and self._model.stat().st_size == layout.size:
            return layout.map(self._model, mmap.ACCESS_COPY)
        return None

    def begin(self, state: str | None, tensors: Sequence[Piece]) -> Arrays:
        if odd := next((tensor for tensor in tensors if not DTYPES[tensor.dtype].safetensors), None):
            what = f"safetensors has no {odd.dtype}, the dtype of {odd.name!r}"
            raise WeightsFolderError(
                folder=self.path, what=what, fix="load it with a Reader, or a Follower without a folder"
            )
        self._layout = _FileLayout(tensors)
        self._next.unlink(missing_ok=True)
        spare = read_version(self._spare)
        # Once it has another name, a process that is killed leaves nothing that passes for a version.
        if spare and spare.state == state and _is_unused(self._spare):
            self._spare.rename(self._next)
        else:
            self._spare.unlink(missing_ok=True)
            if file_system_of(self.path) == "tmpfs":
                require_memory(self._layout.size, f"the weights in {self.path}")
            if state is not None:
                shutil.copyfile(self._model, self._next)
        with self._next.open("ab") as stream:
            stream.truncate(self._layout.size)
            # A full disk would otherwise kill the process with SIGBUS.
            os.posix_fallocate(stream.fileno(), 0, self._layout.size)
        return self._layout.map(self._next, mmap.ACCESS_WRITE)

    def finish(self, version: WeightsVersion, files: Mapping[str, bytes]) -> None:
        with self._next.open("r+b") as stream:
            stream.write(self._layout.header(version))
            stream.flush()
            os.fsync(stream.fileno())
        for name, data in files.items():
            if is_small_file(name):
                (temporary := self.path / ".file").write_bytes(data)
                temporary.rename(self.path / name)
        if version.version is not None and file_system_of(self.path) in _WITH_LEASES:
            with suppress(FileNotFoundError):  # the first version
                os.link(self._model, self._spare)
        self._next.rename(self._model)

    def _refuse_other_weights(self) -> None:
        for file in self.path.iterdir():
            if file.name.endswith((".safetensors", ".safetensors.index.json")):
                version = read_version(file) if file.name == MODEL else None
                if version is None or version.name != self._name:
                    what = f"it has {file.name}, which holds other weights than {self._name}"
                    raise WeightsFolderError(
                        folder=self.path, what=what, fix="give a new folder, or move that file away"
                    )


def _is_unused(file: Path) -> bool:
    """Return whether the file has no other name, and no process has it open or mapped.

    The kernel grants a write lease only then. Where there are no leases, the answer is no.
    """
    try:
        with file.open("rb") as stream:
            # An open during the lease is signalled, by default with SIGIO, which would end the process.
            fcntl.fcntl(stream, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(stream, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(stream, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            return os.fstat(stream.fileno()).st_nlink == 1 and file_system_of(file.parent) in _WITH_LEASES
    except OSError:
        return False
