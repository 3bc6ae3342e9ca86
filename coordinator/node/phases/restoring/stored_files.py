"""Writes the files that a snapshot carries, such as a job's files in /dev/shm.

A restore asks for them one after the other, and each would cost a round trip to the store. So the small ones
are read together, when the first of them is needed.
"""

from __future__ import annotations

from contextlib import closing

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.sink import FileSink, write_parts
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.read.read_plan import page_runs
from cw_snapshot.storage.read.reader import TreeReader

_PREFIX = "file/"
SMALL_BYTES = 256 << 10
"""The largest file that is read before the restore has asked for it."""
_MOST_BYTES = 32 << 20
"""The limit on the sum of those."""


class StoredFiles:
    def __init__(self, reader: TreeReader, threads: int) -> None:
        self._reader = reader
        self._threads = threads
        self._unread: set[str] = set()
        """The names of the small files, until one of them is needed."""
        self._contents: dict[str, bytes] = {}
        room = _MOST_BYTES
        for name, stream in reader.streams.items():
            if name.startswith(_PREFIX) and stream.size and stream.size <= min(SMALL_BYTES, room):
                self._unread.add(name)
                room -= stream.size

    def write(self, record: FileRecord, target: int) -> None:
        """Write the snapshot's copy of a file to the descriptor of an empty one. Holes stay holes."""
        name = record.carried
        if name in self._unread:
            # The damaged file may be one that is not needed. Then each is read by itself.
            with dropping(IntegrityError):
                self._contents = self._reader.read_files(sorted(self._unread), threads=self._threads)
            self._unread.clear()

        stream = self._reader.streams[name]
        assert stream.size is not None, "`open_tree` has checked that it is a file"
        with closing(FileSink(target, stream.size)) as sink:
            if name not in self._contents:
                self._reader.restore_pages({name: sink}, threads=self._threads)
                return
            data_runs, _ = page_runs(stream.extents)
            for start, size in data_runs.tolist():
                write_parts(sink.fd, start, [self._contents[name][start : start + size]])
