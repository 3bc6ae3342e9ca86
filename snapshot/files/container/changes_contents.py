"""Gives the files that a restore creates in a container their contents, from the snapshot's streams.

A file with a stream of its own is fetched straight into its place. Of the streams that files share, one at a
time is held in memory.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from cw_snapshot.snapshot.files.container.arrived_streams import ArrivedStreams
from cw_snapshot.snapshot.files.container.changes_format import (
    DATA,
    ChangeEntry,
    ChangesSummary,
    ChangesUnreadableError,
)
from cw_snapshot.snapshot.files.contents import data_runs
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.file_changes import WriteStoredFile
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot


def fetch_stream(write_stored: WriteStoredFile, stream: str, fd: int) -> None:
    """Write a stream of the snapshot into an empty file."""
    write_stored(FileRecord(id=0, path="/", flags=os.O_RDONLY, pos=0, size=0, mode=0, carried=stream), fd)


class ChangedContents:
    """Creates regular files with their stored contents. Make it with our own credentials, and close it.

    :param arrived: the streams that a migration has sent ahead, if this is one.
    """

    def __init__(
        self,
        summary: ChangesSummary,
        write_stored: WriteStoredFile,
        root: ContainerRoot,
        arrived: ArrivedStreams | None = None,
    ) -> None:
        self._sizes = {DATA: summary.bytes, **summary.streams}
        self._write_stored = write_stored
        self._arrived = arrived
        self._shared_name = ""
        self._shared_fd = -1
        # Files are created as the container's user, who may not read the repository. A thread keeps the
        # credentials with which it was started.
        self._our_thread = ThreadPoolExecutor(1) if root.user else None
        self._as_ourselves(lambda: None)

    def create(self, entry: ChangeEntry, parent_fd: int, name: str) -> int:
        """Create a file, and return a descriptor of it. Files of one stream should follow each other."""
        has_own_stream = bool(entry.stream) and entry.size == self._sizes[entry.stream]
        if has_own_stream and self._arrived and entry.stream in self._arrived:
            return self._arrived.move(entry.stream, parent_fd, name)
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=parent_fd)
        try:
            if has_own_stream:
                self._fetch(entry.stream, fd)
            else:
                self._copy_from_shared(entry, fd)
        except BaseException:
            os.close(fd)
            raise
        return fd

    def _copy_from_shared(self, entry: ChangeEntry, fd: int) -> None:
        os.ftruncate(fd, entry.size)
        if not entry.stream and not entry.extents:
            return
        stream_fd = self._open_shared(entry.stream or DATA)
        extents = list(entry.extents)
        if entry.stream:
            end = entry.offset + entry.size
            for start, length in data_runs(stream_fd, end, entry.offset):
                extents.append((start - entry.offset, start, min(length, end - start)))
        for offset, stored_offset, length in extents:
            os.lseek(fd, offset, os.SEEK_SET)
            copied = 0
            while copied < length:
                count = os.sendfile(fd, stream_fd, stored_offset + copied, length - copied)
                if not count:
                    raise OSError(errno.EIO, "its stored copy has been cut short")
                copied += count

    def _open_shared(self, stream: str) -> int:
        if stream != self._shared_name:
            self._close_shared()
            if self._arrived and stream in self._arrived:
                with credentials.as_ourselves():  # it may have arrived as root's, in an area
                    self._shared_fd = self._arrived.open(stream, os.O_RDONLY)
            else:
                self._shared_fd = os.memfd_create("cw-changes")
                self._fetch(stream, self._shared_fd)
            self._shared_name = stream
        return self._shared_fd

    def _fetch(self, stream: str, fd: int) -> None:
        self._as_ourselves(partial(fetch_stream, self._write_stored, stream, fd))
        if os.fstat(fd).st_size != self._sizes[stream]:
            raise ChangesUnreadableError(why=f"the stream {stream} does not have the size in the summary")

    def _as_ourselves(self, work: Callable[[], None]) -> None:
        if self._our_thread:
            self._our_thread.submit(work).result()
        else:
            with credentials.as_ourselves():  # a volume is written with the job's credentials
                work()

    def _close_shared(self) -> None:
        fd = self._shared_fd
        self._shared_name = ""
        self._shared_fd = -1
        if fd >= 0:
            os.close(fd)

    def close(self) -> None:
        self._close_shared()
        if self._our_thread:
            self._our_thread.shutdown()
