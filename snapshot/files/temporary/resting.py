"""Streams a job's temporary files that are at rest on the node's own disk, such as a staged data set.

They get the same records as files that are copied, so older releases can restore them too.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.container.changes_format import SET_ID
from cw_snapshot.snapshot.files.container.changes_take import MAX_BYTES
from cw_snapshot.snapshot.files.contents import NODE_LOCAL, devices_below
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take import copy_selection
from cw_snapshot.snapshot.files.take.at_rest import (
    FilesAtRest,
    FileStore,
    FileStreamer,
    JobWriters,
    RestingFile,
    StreamPlace,
)
from cw_snapshot.snapshot.files.temporary.copies import stored_record
from cw_snapshot.snapshot.files.temporary.listing import ListedEntry
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import stat_path

MOST_HOLE_BYTES = 1 << 30
"""A file with more in holes is not streamed, since its hash covers them. A database may reserve terabytes."""


class RestingTemporaryFiles:
    """One tree's temporary files at rest. Until :meth:`stream` is called, it predicts which those will be.

    :param at_rest: the files that have been streamed so far; None if none will be.
    """

    def __init__(self, root: Root, uid: int, at_rest: FilesAtRest | None) -> None:
        self._root = root
        self._uid = uid
        self._at_rest = at_rest
        self._has_streamed = False
        self._paths: set[str] = set()
        """The paths that :meth:`stream` has chosen."""

    @cached_property
    def _disks(self) -> set[int]:
        """The devices whose ctimes can be trusted. A shared file system reports them from a cache."""
        return devices_below(self._root, set(NODE_LOCAL) - {"tmpfs"})

    def _can_stream(self, device: int, uid: int, mode: int, size: int) -> bool:
        # A restore recreates the file. That must not produce another user's file, or a set-id one.
        is_plain_own_file = stat.S_ISREG(mode) and uid == self._uid and not mode & SET_ID
        if self._at_rest is None or not is_plain_own_file:
            return False
        return 0 < size <= MAX_BYTES and device in self._disks

    def _can_stream_file(self, file_stat: os.stat_result) -> bool:
        if file_stat.st_size - 512 * file_stat.st_blocks > MOST_HOLE_BYTES:
            return False
        return self._can_stream(file_stat.st_dev, file_stat.st_uid, file_stat.st_mode, file_stat.st_size)

    def has(self, path: str, file_stat: os.stat_result) -> bool:
        """Return whether this version of a closed file is streamed, or is expected to be."""
        if self._has_streamed:
            return self._place_of(path, file_stat) is not None
        return self._can_stream_file(file_stat)

    def expects(self, record: FileRecord) -> bool:
        """Return whether a file that the running job has open or mapped is expected to be streamed."""
        if record.writable or record.size <= copy_selection.SMALL_BYTES:
            return False
        return self._can_stream(record.dev, record.uid, record.mode, record.size)

    def stream(
        self,
        closed: Iterable[ListedEntry],
        held: Sequence[str],
        store: FileStore,
        writers: JobWriters,
        access: OwnerAccess,
        *,
        may_flush: bool,
    ) -> None:
        """Stream the files that are at rest, as far as they fit the limit, with the credentials of `access`.

        :param held: the paths of the temporary files that the job has open or mapped.
        """
        assert self._at_rest is not None
        self.end_prediction()
        files = access.call(lambda: list(self._large_inputs(held, writers))) if held else []
        files += [RestingFile(entry.path, entry.stat) for entry in closed]
        chosen = []
        bytes_left = MAX_BYTES
        for file in files:
            is_at_rest = self._can_stream_file(file.stat) and writers.leave_at_rest(file.stat)
            if is_at_rest and file.stat.st_size <= bytes_left:
                bytes_left -= file.stat.st_size
                chosen.append(file)
        self._paths = {file.path for file in chosen}
        FileStreamer(self._at_rest, store, self._root, access.call, may_flush, hashes=True).stream(chosen)

    def end_prediction(self) -> None:
        """Count from now on only the files that have really been streamed."""
        self._has_streamed = True

    def _large_inputs(self, held: Iterable[str], writers: JobWriters) -> Iterator[RestingFile]:
        for path in held:
            with suppress(OSError):  # it is deleted, and criu stores its bytes
                file_stat = stat_path(path, self._root)
                is_written = (file_stat.st_ino, file_stat.st_size) in writers.opened
                if file_stat.st_size > copy_selection.SMALL_BYTES and not is_written:
                    # The record of an open file has no field for an offset in its stream.
                    yield RestingFile(path, file_stat, is_alone=True)

    def with_streams(self, records: Sequence[FileRecord], mapped: Iterable[str]) -> list[FileRecord]:
        """In the pause, return the records of the job's open files, with the streams of those that are still
        unchanged.

        :param mapped: files that are mapped shared and writable.
        """
        written = {record.path for record in records if record.writable}.union(mapped)
        places = {}
        for path in self._paths.intersection(record.path for record in records) - written:
            with suppress(OSError):
                file_stat = stat_path(path, self._root)
                place = self._place_of(path, file_stat)
                if place and self._stream_size(place) == file_stat.st_size:
                    places[path] = place
        return [
            replace(record, carried=places[record.path].stream, digest=places[record.path].digest)
            if record.path in places
            else record
            for record in records
        ]

    def closed_records(self, entries: Iterable[ListedEntry]) -> list[FileRecord]:
        """Return the records of those of the closed files that have been streamed."""
        places = ((entry, self._place_of(entry.path, entry.stat)) for entry in entries)
        return [
            stored_record(entry, entry.stat.st_size, place.digest, place.stream, place.offset)
            for entry, place in places
            if place
        ]

    def _place_of(self, path: str, file_stat: os.stat_result) -> StreamPlace | None:
        return self._at_rest.place_of(path, file_stat) if self._at_rest else None

    def _stream_size(self, place: StreamPlace) -> int:
        assert self._at_rest is not None
        return self._at_rest.sizes[place.stream]
