"""A folder with weights as transformers, vLLM and SGLang load them: `model.safetensors` and small files.

`model.safetensors` is always one whole version, which its header names: the next is built beside it and
renamed over it. An engine may have mapped the file, so its content never changes while anybody has it open.

The file of the version before stays as a spare. Patching that saves copying the whole model for each version.

The spare is reused only on tmpfs, ext4 and XFS, and only if no process has it open or mapped. Otherwise
`model.safetensors` is copied.

A version comes from a *keyframe*, which has all weights, or from *patches* to an earlier version. A *state*
is the random id of a version's weights. `following.py` drives an update: `states` says from which weights it
can start, `begin` maps the file `.next` for it to write, and `finish` renames that file.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import mmap
import os
import re
import shutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, cast

from cw_snapshot.storage.backends.safe_open import descriptor_path
from cw_snapshot.tensors.engine_names import EngineNames, adapter_names, is_adapter, unmerged_adapter_name
from cw_snapshot.tensors.errors import TensorsDamagedError, UnmergedAdapterError, WeightsFolderError
from cw_snapshot.tensors.folder_access import FolderReaders, open_own_folder
from cw_snapshot.tensors.following import Arrays, WeightsVersion
from cw_snapshot.tensors.host_memory import file_system_of, require_memory
from cw_snapshot.tensors.layout import DTYPES, Piece
from cw_snapshot.tensors.safetensors_file import SafetensorsLayout, read_version, write_version
from cw_snapshot.tensors.streams import parsing

MODEL = "model.safetensors"
ADAPTER = "adapter_model.safetensors"
"""Where PEFT and the engines look for an adapter. It is a link to `MODEL`."""
_SPARE = ".previous"
_NEXT = ".next"
"""The version being built. It counts as nothing, whatever its header says."""
_LOCK = ".lock"
_WITH_LEASES = ("tmpfs", "ext4", "xfs")
"""The file systems on which a file lease (fcntl) tells whether a file is mapped. overlayfs grants a lease
even on a mapped file."""
_FILE_NAME = re.compile(r"\w[\w.+ -]{0,199}", re.ASCII)
_WEIGHTS = re.compile(r".*\.(safetensors|bin|pt|pth|gguf|h5|msgpack|onnx|ot|tflite)(\.index\.json)?")

_log = logging.getLogger("cw_snapshot")


def is_small_file(name: str) -> bool:
    """Return whether a file of this name may be published with weights, as config.json is."""
    return bool(_FILE_NAME.fullmatch(name)) and not _WEIGHTS.fullmatch(name)


def _open(file: Path, mode: str) -> BinaryIO:
    """Open a file of the folder, and never through a link. A new one is private."""
    return cast(
        BinaryIO, open(file, mode, opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600))
    )


class FolderCopy:
    """A `WeightsCopy` in a folder, for the weights called `name`. Use it within `locked`.

    :param readers: a group, or "all", that may read the folder too.
    :param for_engine: refuse weights that no engine can read. A `Follower` can still apply those.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        name: str,
        readers: str | int | None = None,
        *,
        for_engine: bool = False,
    ) -> None:
        self.path = Path(folder).expanduser().absolute()
        self._name = name
        self._readers = FolderReaders.named(readers)
        self._for_engine = for_engine
        self._readers_admitted = False
        self._files: Mapping[str, bytes] = {}
        self._locked_folder: Path | None = None
        """Within `locked`, a path to the folder that was checked, whatever happens to its name."""

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Wait for other processes that follow into this folder: a host fetches each version once.

        :raises WeightsFolderError: the folder has other weights, is another user's, or can't be written.
        """
        try:
            with self._opened(create=True) as folder:
                self._locked_folder = folder
                self._refuse_other_weights()
                with _open(folder / _LOCK, "ab") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX)
                    try:
                        self._admit_readers()
                        yield
                    finally:
                        (folder / _NEXT).unlink(missing_ok=True)
                        fcntl.flock(lock, fcntl.LOCK_UN)  # a child may have inherited the descriptor
        except OSError as error:
            fix = "give a folder that you may write to, and as readers a group that you are in"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                fix = "give a folder with room for two copies of the weights"
            raise WeightsFolderError(folder=self.path, what=error.strerror or str(error), fix=fix) from error
        finally:
            self._locked_folder = None

    @property
    def version(self) -> WeightsVersion | None:
        """What `model.safetensors` is now. This needs no lock."""
        with suppress(FileNotFoundError, NotADirectoryError), self._opened(create=False) as folder:
            return read_version(folder / MODEL)
        return None

    def states(self) -> Sequence[str]:
        spare = self._file(_SPARE)
        spare_version = read_version(spare) if _is_unused(spare) else None
        current_version = read_version(self._file(MODEL))
        # The spare is the cheaper start, because it is patched without a copy.
        return [version.state for version in (spare_version, current_version) if version]

    def holding(self, state: str, tensors: Sequence[Piece]) -> Arrays | None:
        """Map the current file privately if it has this state and fits these tensors. Else return None."""
        version = read_version(self._file(MODEL))
        if version is None or version.state != state:
            return None
        layout = SafetensorsLayout(tensors)
        with _open(self._file(MODEL), "rb") as stream:
            return layout.map(stream, mmap.ACCESS_COPY) if layout.fits(stream) else None

    def begin(self, state: str | None, tensors: Sequence[Piece], files: Mapping[str, bytes]) -> Arrays:
        """Prepare the next version's file, and return its writable tensors.

        :param state: the weights that the file must start with. None if a keyframe will fill it.
        :param files: the keyframe's small files, which `finish` writes.
        """
        layout = SafetensorsLayout(tensors)
        is_patch = state is not None
        header = b"" if is_patch else self._new_header(layout, tensors, files)
        self._files = files
        spare = self._file(_SPARE)
        next_file = self._file(_NEXT)
        next_file.unlink(missing_ok=True)

        spare_version = read_version(spare)
        spare_has_state = spare_version is not None and spare_version.state == state
        if spare_has_state and _is_unused(spare):
            # Renamed before it is patched, so that a killed process leaves nothing that passes for a version.
            spare.rename(next_file)
        else:
            spare.unlink(missing_ok=True)
            if file_system_of(next_file.parent) == "tmpfs":
                require_memory(layout.data_size, f"the weights in {self.path}")
            with _open(next_file, "xb") as stream:
                stream.write(header)
            if is_patch:
                shutil.copyfile(self._file(MODEL), next_file)

        with _open(next_file, "r+b") as stream:
            if is_patch and not layout.fits(stream):
                raise TensorsDamagedError(entry=str(self.path), what="the file of weights has a wrong size")
            # A full disk would otherwise kill the process with SIGBUS.
            os.posix_fallocate(stream.fileno(), 0, layout.file_size(stream))
            return layout.map(stream, mmap.ACCESS_WRITE)

    def finish(self, version: WeightsVersion) -> None:
        model = self._file(MODEL)
        next_file = self._file(_NEXT)
        with _open(next_file, "r+b") as stream:
            write_version(stream, version)
            self._readers.admit(stream.fileno())
            os.fsync(stream.fileno())
        for name, data in self._files.items():
            if is_small_file(name):
                self._write_small_file(name, data)
        if is_adapter(self._files) and not self._file(ADAPTER).is_symlink():
            self._file(ADAPTER).symlink_to(MODEL)

        # Keep the outgoing file as the spare. A checkpoint, which has no version number, gets no patches.
        may_get_patches = version.version is not None
        if may_get_patches and file_system_of(model.parent) in _WITH_LEASES:
            with suppress(FileNotFoundError):  # the first version
                os.link(model, self._file(_SPARE))
        next_file.rename(model)

    @contextmanager
    def _opened(self, *, create: bool) -> Iterator[Path]:
        descriptor = open_own_folder(self.path, create=create)
        try:
            yield descriptor_path(descriptor)
        finally:
            os.close(descriptor)

    def _file(self, name: str) -> Path:
        assert self._locked_folder, "the folder is not locked"
        return self._locked_folder / name

    def _new_header(
        self, layout: SafetensorsLayout, tensors: Sequence[Piece], files: Mapping[str, bytes]
    ) -> bytes:
        unsupported = next((tensor for tensor in tensors if not DTYPES[tensor.dtype].safetensors), None)
        if unsupported:
            what = f"safetensors has no {unsupported.dtype}, the dtype of {unsupported.name!r}"
            raise WeightsFolderError(
                folder=self.path,
                what=what,
                fix="load these weights with a Reader, or with a Follower that has no folder",
            )
        tensor_names = {tensor.name for tensor in tensors}
        if self._for_engine:
            unmerged = unmerged_adapter_name(sorted(tensor_names), files)
            if unmerged:
                raise UnmergedAdapterError(name=unmerged[:200])

        with parsing(self._name):
            names = adapter_names(tensors) if is_adapter(files) else EngineNames.among(files)
        unconverted = sorted(tensor_names.intersection(names.unconverted))
        if unconverted:
            _log.warning(
                "%d tensors in %s, such as %r, are not as save_pretrained writes them. "
                "transformers can read these tensors; if you use another inference engine, check "
                "that it can too.",
                len(unconverted),
                self.path,
                unconverted[0][:200],
            )
        try:
            return layout.new_header(names)
        except ValueError as error:
            fix = "publish one adapter, or one model, under a name"
            raise WeightsFolderError(folder=self.path, what=str(error), fix=fix) from None

    def _write_small_file(self, name: str, data: bytes) -> None:
        temporary = self._file(".file")
        temporary.unlink(missing_ok=True)
        with _open(temporary, "xb") as stream:
            stream.write(data)
            self._readers.admit(stream.fileno())
        temporary.rename(self._file(name))

    def _admit_readers(self) -> None:
        """Let the readers read the folder, and the files that a follower without readers has left in it."""
        if self._readers.private or self._readers_admitted:
            return
        folder = self._file(MODEL).parent
        for file in (folder, *folder.iterdir()):
            if file == folder or _is_published_file(file):
                descriptor = os.open(file, os.O_PATH)
                try:
                    self._readers.admit(descriptor)
                finally:
                    os.close(descriptor)
        self._readers_admitted = True

    def _refuse_other_weights(self) -> None:
        for file in self._file(MODEL).parent.iterdir():
            is_our_adapter_link = (
                file.name == ADAPTER and file.is_symlink() and file.readlink() == Path(MODEL)
            )
            if is_our_adapter_link:
                continue
            if file.name.endswith((".safetensors", ".safetensors.index.json")):
                version = read_version(file) if file.name == MODEL else None
                if version is None or version.name != self._name:
                    what = f"it has {file.name}, which holds other weights than {self._name}"
                    raise WeightsFolderError(
                        folder=self.path, what=what, fix="give a new folder, or move that file away"
                    )


def _is_published_file(file: Path) -> bool:
    """Return whether this is the weights or one of their small files, which the readers may read."""
    if file.is_symlink():  # a change of mode would reach the link's target
        return False
    return file.name == MODEL or is_small_file(file.name)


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
