"""Streams the files that a job is not changing, before the pause and in bounded memory.

A file is *at rest* if any later change must show in its ctime (:class:`JobWriters`). Its *version* is its
device, inode, size, mtime and ctime. The pause uses a streamed copy only if the file still has that version.

A stream's name is a hash of the paths and versions of its files. So a take that finds the name in the job's
previous snapshot reuses that stream, and reads nothing. Small files share a stream, because each stream costs
a restore a request. docs/internals/files-at-rest.md has the reasoning.

Invariant: a file gets a place in a stream only if each file of that stream had its version before and after
it was read.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from blake3 import blake3

from cw_snapshot.snapshot.files.contents import FileContents, Part, round_up_to_page
from cw_snapshot.snapshot.files.take import mtimes
from cw_snapshot.snapshot.files.take.file_source import FileSource, Version, open_version, version_of
from cw_snapshot.snapshot.files.take.large_files import writable_files
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import stat_path
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

PREFIX = "rest/"
"""The beginning of the name of each stream with files at rest."""
LEAST_BYTES = 16 << 20
"""Files that are smaller than this together are not streamed. Older releases can then read the snapshot."""
_OWN_STREAM_BYTES = 16 << 20
"""The size from which a file has a stream of its own."""
_SHARED_STREAM_BYTES = 16 << 20
"""The average size of a stream of smaller files. It ends with the file that takes it beyond twice this."""
_FLUSHED_BYTES = 1 << 20
"""The size from which a new file is worth an fdatasync, which lets the next take reuse its stream."""
_NOT_REUSABLE = "-once"
"""Ends the name of a stream whose files could change unnoticed later. No take asks for such a name."""


@dataclass(frozen=True, slots=True)
class JobWriters:
    """The files that a running job can write without opening them first, each as its inode and size. Devices
    are left out, since /proc and an overlay report different ones for the same file.
    """

    listed_ns: int
    """A time before the job's descriptors and mappings were listed, in nanoseconds since 1970."""
    mapped: frozenset[tuple[int, int]] = frozenset()
    opened: frozenset[tuple[int, int]] = frozenset()

    @classmethod
    def of(cls, processes: Iterable[ProcessInfo], root: Root, listed_ns: int) -> JobWriters:
        records = [record for process in processes for record in writable_files(process)]
        mapped = [record for record in records if record.mapped]
        return cls(
            listed_ns,
            identities({record.path for record in mapped}, root)
            | {(record.ino, record.size) for record in mapped},
            frozenset((record.ino, record.size) for record in records),
        )

    def leave_at_rest(self, file_stat: os.stat_result) -> bool:
        """Return whether any later change to a file on a disk will show in its ctime. That never holds on a
        tmpfs, where a store through a mapping need not set the ctime.
        """
        identity = (file_stat.st_ino, file_stat.st_size)
        # Through a mapping, only the first store to a page sets the ctime (mm/filemap.c,
        # filemap_page_mkwrite).
        if identity in self.mapped:
            return False
        # A write sets the ctime before it copies its bytes, so a recent one may still be under way.
        if identity in self.opened and not mtimes.is_written_back(file_stat.st_ctime_ns, self.listed_ns):
            return False
        # A younger file may have been opened or mapped since the listing, or change again in the same tick.
        return mtimes.is_past(file_stat.st_ctime_ns, self.listed_ns)


def identities(paths: Iterable[str], root: Root) -> frozenset[tuple[int, int]]:
    """Return the inode and size of each of these files that exists."""
    pairs = set()
    for path in paths:
        with suppress(OSError):
            file_stat = stat_path(path, root)
            pairs.add((file_stat.st_ino, file_stat.st_size))
    return frozenset(pairs)


class FileStore(Protocol):
    """Where the streams go: the repository, or a migration's target."""

    def reuse(self, name: str) -> bool:
        """Adopt the previous snapshot's stream of this name, if all its data is still stored."""
        ...

    def previous_digest(self, name: str, offset: int) -> str:
        """Return the previous snapshot's hash of the file at this place in a stream; "" if it has none."""
        ...

    def add(self, name: str, source: FileSource | FileContents, path: str) -> None:
        """Read `source` to its end, and store it.

        :param path: that of the stream's first file.
        """
        ...


@dataclass(frozen=True, slots=True)
class RestingFile:
    path: str
    stat: os.stat_result
    is_alone: bool = False
    """Whether it needs a stream of its own, however small it is."""


@dataclass(frozen=True, slots=True)
class StreamPlace:
    """Where a file's bytes are stored."""

    stream: str
    offset: int
    digest: str = ""
    """The file's BLAKE3 hash, if that was asked for."""


@dataclass(slots=True)
class FilesAtRest:
    """The files that one take or migration has streamed so far."""

    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of each stream, by its name."""
    places: dict[tuple[str, Version], StreamPlace] = field(default_factory=dict)
    tried: set[str] = field(default_factory=set)
    """The names that the store has been given. It takes none twice."""

    def place_of(self, path: str, file_stat: os.stat_result) -> StreamPlace | None:
        """Return where this version of a file is stored; None if it is not."""
        return self.places.get((path, version_of(file_stat)))


@dataclass(frozen=True, slots=True)
class FileStreamer:
    """Streams files into `store`, and notes their places in `at_rest`."""

    at_rest: FilesAtRest
    store: FileStore
    root: Root
    as_owner: Callable[[Callable[[], Any]], Any]
    """Calls a function with the credentials with which the files are opened."""
    may_flush: bool
    """Whether there is time to write new files back to their disk. A job that is being saved has none."""
    hashes: bool = False
    """Whether each place needs its `digest`."""

    def stream(self, files: Iterable[RestingFile]) -> None:
        """Stream those of the files that have no place yet. One that changes or can't be read gets none."""
        pending = [file for file in files if not self.at_rest.place_of(file.path, file.stat)]
        if sum(file.stat.st_size for file in pending) < LEAST_BYTES:
            return
        for group in group_into_streams(pending, time.time_ns()):
            if self._reuse(group):
                continue
            if len(group) == 1:
                self._add_alone(group[0])
            else:
                self._add_together(group)

    def _reuse(self, group: Sequence[RestingFile]) -> bool:
        name = _stream_name(group)
        digests = [self.store.previous_digest(name, offset) for offset in _offsets(group)]
        if self.hashes and not all(digests):
            return False
        if name in self.at_rest.tried or not self.store.reuse(name):
            return False
        self.at_rest.tried.add(name)
        self._note_places(name, group, digests)
        return True

    def _add_alone(self, file: RestingFile) -> None:
        fd = self.as_owner(partial(open_version, file.path, file.stat, self.root))
        if fd is None:
            return
        try:
            name = _stream_name([file], is_reusable=self._protect(fd, file))
            source = FileSource(fd, file.stat, hashes=self.hashes)
            if self._add(name, source, file.path) and source.is_intact:
                self._note_places(name, [file], [source.digest])
        finally:
            os.close(fd)

    def _add_together(self, group: Sequence[RestingFile]) -> None:
        files, copies, is_reusable = self.as_owner(partial(self._read_all, group))
        if not files:
            return
        parts: list[Part] = []
        for position, contents in zip(_offsets(files), copies, strict=True):
            parts += [(position + offset, part) for offset, part in contents.parts]
        name = _stream_name(files, is_reusable=is_reusable)
        if self._add(name, FileContents(parts, _stream_size(files)), files[0].path):
            self._note_places(name, files, [contents.digest() if self.hashes else "" for contents in copies])

    def _read_all(self, group: Sequence[RestingFile]) -> tuple[list[RestingFile], list[FileContents], bool]:
        """Return the files that are unchanged, their contents, and whether a later take may reuse those."""
        files = []
        copies = []
        is_reusable = True
        for file in group:
            fd = open_version(file.path, file.stat, self.root)
            if fd is None:
                continue
            try:
                is_reusable &= self._protect(fd, file)
                with suppress(OSError):  # the take's later steps read it again, and report that
                    contents = FileContents.read(procfs.PROC / f"self/fd/{fd}", file.stat.st_size)
                    if version_of(os.fstat(fd)) == version_of(file.stat):
                        files.append(file)
                        copies.append(contents)
            finally:
                os.close(fd)
        return files, copies, is_reusable

    def _protect(self, fd: int, file: RestingFile) -> bool:
        """Return whether a file has no dirty pages, after trying to make it so.

        A process outside the job may have the file mapped, and its stores to a dirty page set no ctime. Later
        takes would then keep an outdated copy for good.
        """
        if mtimes.is_written_back(file.stat.st_ctime_ns, time.time_ns()):
            return True
        if self.may_flush and file.stat.st_size >= _FLUSHED_BYTES:
            with suppress(OSError):
                os.fdatasync(fd)
                return True
        return False

    def _add(self, name: str, source: FileSource | FileContents, path: str) -> bool:
        if name in self.at_rest.tried:
            return False
        self.at_rest.tried.add(name)
        self.store.add(name, source, path)
        return True

    def _note_places(self, name: str, group: Sequence[RestingFile], digests: Sequence[str]) -> None:
        self.at_rest.sizes[name] = _stream_size(group)
        for file, offset, digest in zip(group, _offsets(group), digests, strict=True):
            self.at_rest.places[file.path, version_of(file.stat)] = StreamPlace(name, offset, digest)


def has_own_stream(stream: str, file_bytes: int) -> bool:
    """Return whether a file of this size in this stream is known to be all of it."""
    return stream.startswith(PREFIX) and file_bytes >= _OWN_STREAM_BYTES


def group_into_streams(files: Iterable[RestingFile], now_ns: int) -> Iterator[list[RestingFile]]:
    """Yield the files of each stream. Empty files get none.

    A shared stream ends at a file that is chosen by the hash of its path, so a new or changed file alters
    only its own stream. New small files are kept apart from the others, whose streams can be reused.
    """
    unfinished: dict[str, tuple[list[RestingFile], int]] = {}
    for file in sorted(files, key=lambda file: file.path):
        size = round_up_to_page(file.stat.st_size)
        if not size:
            continue
        if file.is_alone or size >= _OWN_STREAM_BYTES:
            yield [file]
            continue
        kind = "flushed"
        if file.stat.st_size < _FLUSHED_BYTES:
            kind = "old" if mtimes.is_written_back(file.stat.st_ctime_ns, now_ns) else "new"
        group, group_bytes = unfinished.pop(kind, ([], 0))
        group.append(file)
        group_bytes += size
        ends_stream = zlib.crc32(os.fsencode(file.path)) % _SHARED_STREAM_BYTES < size
        if ends_stream or group_bytes > 2 * _SHARED_STREAM_BYTES:
            yield group
        else:
            unfinished[kind] = (group, group_bytes)
    yield from (group for group, _ in unfinished.values())


def _offsets(group: Sequence[RestingFile]) -> list[int]:
    """Return where each file begins in its stream: on a page boundary, so that its chunks deduplicate."""
    offsets = [0]
    for file in group[:-1]:
        offsets.append(offsets[-1] + round_up_to_page(file.stat.st_size))
    return offsets


def _stream_size(group: Sequence[RestingFile]) -> int:
    return _offsets(group)[-1] + group[-1].stat.st_size


def _stream_name(group: Sequence[RestingFile], *, is_reusable: bool = True) -> str:
    # Device and inode numbers mean something only on one machine, and until its reboot.
    identity = [procfs.boot_id(), *((file.path, version_of(file.stat)) for file in group)]
    name = PREFIX + blake3(ascii(identity).encode()).hexdigest(16)
    return name if is_reusable else name + _NOT_REUSABLE
