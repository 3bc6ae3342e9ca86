"""The files that an import reads, and the tensors in those files.

InputFolder, InputFile   a checked folder or file; their author is not trusted
Extent                   a range of a file's bytes
FileShard                a *box* of a tensor (a `Piece`: a range of indexes), laid out in an extent
FileTensor               a whole tensor, made of shards, which reads its bytes on demand
"""

from __future__ import annotations

import io
import math
import os
import stat
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from cw_snapshot.storage.backends.safe_open import descriptor_path
from cw_snapshot.tensors.exchange.boxes import BoxIndex, boxes_between, dense_strides, position
from cw_snapshot.tensors.exchange.errors import ImportDamagedError, ImportRefusedError
from cw_snapshot.tensors.folder import is_small_file
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import DTYPES, MAX_DIMENSIONS, MAX_TENSOR_SIZE, ByteArray, Piece, Shape

_LONGEST_READ = 4 << 20
_CHEAP_READ = 64 << 10
"""Reading this many bytes in vain costs about as much as another call."""
_UNCHECKED_BYTES = 1 << 20
"""A stream checks the free memory each time that it has read this much."""
_TEXT_GROWTH = 6
"""A text is held as bytes, and then with up to four bytes a character."""
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"
_LARGEST_LFS_POINTER = 1024


class InputFile:
    """A regular file that must not change during the import.

    Each read opens the file again, because a DCP folder may have more files than a process has descriptors.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        # From one descriptor, so that a link that changes meanwhile can't give us another file's path.
        descriptor = os.open(path, os.O_PATH)
        try:
            self.real_path = descriptor_path(descriptor).readlink()
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise ImportRefusedError(path=path, what="it is no regular file", fix="give a file or a folder")
        self.size = status.st_size
        self._identity = _identity(status)

    def read_into(self, offset: int, target: memoryview) -> None:
        descriptor = os.open(self.real_path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            while target:
                count = os.preadv(descriptor, [target], offset)
                if not count:
                    break
                offset += count
                target = target[count:]
            has_shrunk = len(target) > 0
            if has_shrunk or _identity(os.fstat(descriptor)) != self._identity:
                raise ImportDamagedError(file=self.path, what="it has changed during the read")
        finally:
            os.close(descriptor)

    def refuse_lfs_pointer(self) -> None:
        if self.size < _LARGEST_LFS_POINTER and self.whole.read().startswith(_LFS_POINTER):
            raise ImportRefusedError(
                path=self.path,
                what="it is a Git LFS pointer, whose content has not been downloaded",
                fix="install Git LFS, and run `git lfs pull` in that clone",
            )

    @property
    def whole(self) -> Extent:
        return Extent(self, at=0, size=self.size)


def _identity(status: os.stat_result) -> tuple[int, ...]:
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


class InputFolder:
    """A folder to import. Its index files name other files, and no such name may lead out of the folder.

    :param follow_links: accept symbolic links to files elsewhere, as Hugging Face's cache has them.
    """

    def __init__(self, path: Path, *, follow_links: bool) -> None:
        self.path = path
        self.names = sorted(child.name for child in path.iterdir())
        self._real_path = Path(os.path.realpath(path))
        self._follow_links = follow_links
        self.opened: dict[str, InputFile] = {}

    def file(self, name: str) -> InputFile:
        if name not in self.opened:
            self.opened[name] = self._open(name)
        return self.opened[name]

    def _open(self, name: str) -> InputFile:
        leaves_folder = name.startswith("/") or ".." in name.split("/")
        if leaves_folder or "\0" in name:
            raise ImportRefusedError(
                path=self.path,
                what=f"it names the file {name[:200]!r}, which is outside the folder",
                fix="don't trust this folder: neither DCP nor transformers writes such a name",
            )
        if not (self.path / name).exists():
            raise ImportDamagedError(file=self.path, what=f"its file {name[:200]!r} is missing")
        file = InputFile(self.path / name)
        if not self._follow_links and not file.real_path.is_relative_to(self._real_path):
            raise ImportRefusedError(
                path=self.path,
                what=f"{name[:200]!r} is a symbolic link that leads out of the folder",
                fix="if you trust the links, as in Hugging Face's cache, add --follow-links",
            )
        # Only weights must have been downloaded: a model loads without other LFS files, such as pictures.
        if name.endswith(".distcp") or not is_small_file(name):
            file.refuse_lfs_pointer()
        return file


@dataclass(frozen=True, slots=True)
class Extent:
    """`size` bytes of a file, from `at` on."""

    file: InputFile
    at: int
    size: int

    def part(self, offset: int, size: int) -> Extent:
        """Return a part of these bytes. Raises ValueError if the part reaches beyond them."""
        are_integers = type(offset) is int and type(size) is int  # they may come from the file
        if not are_integers or not 0 <= offset <= offset + size <= self.size:
            raise ValueError("it refers to bytes beyond the end of its data")
        return Extent(self.file, self.at + offset, size)

    def read(self) -> bytearray:
        data = bytearray(self.size)
        self.file.read_into(self.at, memoryview(data))
        return data

    def stream(self, growth: int = _TEXT_GROWTH) -> io.BufferedReader:
        """Return a stream for a parser, which reads only while `growth` times the bytes fit into memory."""
        return io.BufferedReader(_ExtentStream(self, growth))


class _ExtentStream(io.RawIOBase):
    def __init__(self, extent: Extent, growth: int) -> None:
        self._growth = growth
        self._unchecked_bytes = 0
        self._extent = extent
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = (0, self._position, self._extent.size)  # for SEEK_SET, SEEK_CUR and SEEK_END
        new_position = origins[whence] + offset
        if not 0 <= new_position <= self._extent.size:
            raise OSError("a position outside the data")
        self._position = new_position
        return new_position

    def readinto(self, buffer: Any) -> int:
        target = memoryview(buffer)[: self._extent.size - self._position]
        self._unchecked_bytes += len(target)
        if self._unchecked_bytes > _UNCHECKED_BYTES:
            require_memory(self._unchecked_bytes * self._growth, f"parsing {self._extent.file.path}")
            self._unchecked_bytes = 0
        self._extent.file.read_into(self._extent.at + self._position, target)
        self._position += len(target)
        return len(target)


def checked_shape(sizes: object) -> Shape:
    """Return the sizes, strides or offsets that a file gives. Anything else raises ValueError."""
    if not isinstance(sizes, tuple | list) or len(sizes) >= MAX_DIMENSIONS:
        raise ValueError("a tensor's shape is no short list")
    if not all(type(size) is int and 0 <= size <= MAX_TENSOR_SIZE for size in sizes):
        raise ValueError("a tensor's shape has an impossible number")
    return tuple(sizes)


def unnamed_tensor(dtype: str, shape: object) -> Piece:
    """Return the piece that is a whole tensor of a file. An impossible tensor raises ValueError."""
    whole = Piece.of_whole("", dtype, checked_shape(shape))
    if math.prod(max(size, 1) for size in whole.shape) * DTYPES[dtype].width > MAX_TENSOR_SIZE:
        raise ValueError("a tensor is impossibly large")
    return whole


@dataclass(frozen=True, slots=True)
class FileShard:
    """A box of a tensor, whose first element is the first of `data`. `strides` are in elements."""

    box: Piece
    data: Extent
    strides: Shape

    def __post_init__(self) -> None:
        if len(self.strides) != len(self.box.sizes):
            raise ValueError("a tensor's strides don't fit its shape")
        if self.box.nbytes and self._span(self.box) > self.data.size:
            raise ValueError("a tensor reaches beyond its data")

    def gather(self, part: Piece, target: ByteArray) -> None:
        """Fill `target`, which is shaped as `Piece.view` returns it, with a box of this shard."""
        span = self._span(part)
        extent = self.data.part(position(self.box, part, self.strides), span)
        steps = zip(part.sizes, self.strides, dense_strides(part.sizes), strict=True)
        is_in_targets_order = target.flags.c_contiguous and all(
            size == 1 or stride == dense_stride for size, stride, dense_stride in steps
        )
        if is_in_targets_order:
            extent.file.read_into(extent.at, target.reshape(-1).data)
        elif span <= min(_LONGEST_READ, 8 * part.nbytes + _CHEAP_READ):
            # Little is read in vain, so read the whole span and pick the elements from it.
            strides = (*(stride * part.width for stride in self.strides), 1)
            element = f"V{part.width}"  # numpy copies whole elements many times faster than their bytes
            source: ByteArray = np.ndarray(target.shape, np.uint8, extent.read(), strides=strides)
            target.view(element)[...] = source.view(element)
        else:
            self._gather_halves(part, target)

    def _gather_halves(self, part: Piece, target: ByteArray) -> None:
        # Halving the dimension that reaches farthest through the file shortens the reads most.
        axis = max(range(len(part.sizes)), key=lambda index: (part.sizes[index] - 1) * self.strides[index])
        half = part.sizes[axis] // 2
        for start, end in ((0, half), (half, part.sizes[axis])):
            offsets = _replace_axis(part.offsets, axis, part.offsets[axis] + start)
            smaller = replace(part, offsets=offsets, sizes=_replace_axis(part.sizes, axis, end - start))
            outer_axes = (slice(None),) * axis
            self.gather(smaller, target[(*outer_axes, slice(start, end))])

    def _span(self, part: Piece) -> int:
        """Return the bytes in the file from the part's first element to the end of its last."""
        steps = zip(part.sizes, self.strides, strict=True)
        return (1 + sum((size - 1) * stride for size, stride in steps)) * part.width


def _replace_axis(shape: Shape, axis: int, number: int) -> Shape:
    return (*shape[:axis], number, *shape[axis + 1 :])


class ShardSource(Protocol):
    """A `FileShard`, or what opens one when its bytes are wanted."""

    @property
    def box(self) -> Piece: ...

    def gather(self, part: Piece, target: ByteArray) -> None: ...


@dataclass(frozen=True, eq=False)
class FileTensor:
    """A tensor in files. A slice of it reads those of its bytes, in C order. Threads may share it."""

    whole: Piece
    shards: Sequence[ShardSource]

    @cached_property
    def _index(self) -> BoxIndex:
        return BoxIndex([shard.box for shard in self.shards])

    def __len__(self) -> int:
        return self.whole.nbytes

    def __getitem__(self, byte_range: slice) -> ByteArray:
        start, end, _ = byte_range.indices(len(self))
        # Only whole elements can be read, so the range is widened here and trimmed at the end.
        aligned_start = start - start % self.whole.width
        aligned_end = end + -end % self.whole.width
        data = np.empty(max(aligned_end - aligned_start, 0), np.uint8)
        filled = 0
        for box in boxes_between(self.whole, aligned_start, aligned_start + len(data)):
            shard_numbers = self._index.touching(box) if len(self.shards) > 1 else [0]
            for number in shard_numbers:
                shard = self.shards[number]
                overlap = shard.box.overlap(box)
                if overlap:
                    shard.gather(overlap, box.view(data[filled : filled + box.nbytes], overlap))
            filled += box.nbytes
        return data[start - aligned_start : end - aligned_start]
