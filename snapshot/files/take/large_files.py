"""Speeds up the copying in the pause of the large files that a job writes, by reading them once while the job
still runs.

The setting `carry_size` limits their total size. The bytes of that first reading are not stored, since a
write may have been under way. But it brings the file into the page cache and faults in our buffer, which is
two thirds of the cost of the copy in the pause.
"""

from __future__ import annotations

import mmap
import os
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.files.contents import FileContents, devices_below, tmpfs_below
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, FileRecord, with_stat
from cw_snapshot.snapshot.files.take import copy_selection, mtimes
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_MEMORY_DIVISOR = 4
"""The divisor that limits the copies of a job's large files, which a take holds in memory: 4 allows them a
quarter of the memory that is available to this process.
"""


def copy_budget(carry_size: int) -> int:
    """Return how many bytes of a job's large writable files a take may copy in the pause: the setting
    `carry_size`, limited by our available memory.
    """
    available_bytes = min(group.headroom for group in cgroups.memory_of([os.getpid()]))
    return min(carry_size, available_bytes // _MEMORY_DIVISOR)


class LargeFiles:
    """Chooses the large writable files that one take copies in the pause, and reads them once beforehand to
    make that copy faster. Call the methods in the order they are defined.

    :param carry_size: the limit on their total size, in bytes.
    :param only_temporary: leave out the files that are not in a temporary folder.
    """

    def __init__(self, root: Root, carry_size: int = 0, *, only_temporary: bool = False) -> None:
        self._root = root
        self._only_temporary = only_temporary
        self._budget = copy_budget(carry_size) if carry_size else 0
        self._expected: list[FileRecord] = []
        self._buffers: dict[str, memoryview] = {}
        self.outputs: Collection[str] = ()
        """The paths to which the stdout and stderr of the job's root process go."""
        self.protected: set[mtimes.FileVersion] = set()
        """The device, inode and mtime of each file that the job has mapped and whose pages we have
        write-protected, so that its next change will show in its mtime; see :func:`.mtimes.write_protect`.
        """

    def predict(self, processes: Sequence[ProcessInfo], outputs: Collection[str]) -> int:
        """Choose, while the job runs, the large writable files that the pause will probably copy, and return
        their total size in bytes. :meth:`prefetch` then reads them ahead.
        """
        self.outputs = outputs
        records: list[FileRecord] = []
        if self._budget:
            for process in processes:
                records += writable_files(process)
        self._expected = self.choose(records, tmpfs_below(self._root))
        return sum(record.size for record in self._expected)

    def prefetch(self) -> None:
        for record in self._expected:
            with suppress(OSError), open_path(record.path, self._root) as file:
                if record.size and record.is_same_file(file.stat):
                    buffer = memoryview(mmap.mmap(-1, record.size, mmap.MAP_PRIVATE))
                    FileContents.read(file.path, record.size, buffer=buffer)
                    self._buffers[record.path] = buffer

    def write_protect(self, mapped: Collection[str]) -> None:
        """Make the job's next write to each of its mapped files show in the file's mtime, so that a restore
        can tell whether the file has changed. Files that the snapshot will store are skipped. It is needed
        only if the job runs on after the take.
        """
        uncopied_paths = set(mapped) - set(self._buffers)
        if uncopied_paths:
            devices = devices_below(self._root, mtimes.WRITE_PROTECTING)
            self.protected = mtimes.write_protect(uncopied_paths, self._root, devices)

    def choose(self, records: Sequence[FileRecord], in_memory: Collection[int]) -> list[FileRecord]:
        """Choose the large writable files to copy in the pause, within the setting `carry_size`; see
        :func:`.copy_selection.large_files_to_copy`.
        """
        if not self._budget:
            return []
        if self._only_temporary:
            records = [record for record in records if record.volatile]
        return copy_selection.large_files_to_copy(records, in_memory, self.outputs, self._budget)

    def buffer_for(self, path: str) -> memoryview | None:
        """Return the buffer into which a file was read before the pause, for the copy in the pause to reuse;
        None if there is none, or on a second call.
        """
        return self._buffers.pop(path, None)


def writable_files(process: ProcessInfo) -> Iterator[FileRecord]:
    """Yield a record for each file that a running process has open or mapped for writing."""
    proc_folder = procfs.PROC / str(process.member.pid)

    def if_writable(name: str, link: Path) -> Iterator[FileRecord]:
        """Yield one record if `link` in /proc leads to a writable regular file that is not deleted."""
        if not name.startswith("/") or name.startswith(KERNEL_FS_PREFIXES):
            return
        # The link's own permissions show how the file is open (fs/proc/fd.c, tid_fd_update_inode).
        if not link.lstat().st_mode & stat.S_IWUSR:
            return
        file_stat = link.stat()
        if stat.S_ISREG(file_stat.st_mode) and file_stat.st_nlink:
            yield with_stat(FileRecord(0, name, os.O_RDONLY, 0, 0, 0), file_stat)

    for descriptor in process.descriptors:
        with suppress(OSError, ValueError):  # closed meanwhile
            for record in if_writable(descriptor.target, proc_folder / "fd" / str(descriptor.fd)):
                # The offset is read after the size, so that a writer at the file's end is still seen there.
                # fdinfo begins with "pos: N flags: N" (proc_pid_fdinfo(5)).
                _, pos, _, flags, *_ = (proc_folder / "fdinfo" / str(descriptor.fd)).read_bytes().split()
                yield replace(record, flags=int(flags, 8), pos=int(pos))
    for mapping in process.mappings:
        if not mapping.private:
            with suppress(OSError):
                link = proc_folder / "map_files" / f"{mapping.start:x}-{mapping.end:x}"
                yield from (replace(record, mapped=True) for record in if_writable(mapping.name, link))
