"""Copies a job's mapped libraries into its snapshot, after the pause.

A library is opened through the job's /proc/PID/map_files, because its path may by now lead to a newer
version, or to a file that the job's user may not read. A copy that can't be made is left out, since most
restores need none.

"Small inputs", which are small read-only files such as a launch script, are stored in the same way
(:mod:`.small_inputs`). Each copy is a "stream": a named blob of the snapshot, such as `library/3`. An "old
copy" is a file that an earlier restore wrote from such a stream, and that the job uses in place of the
node's.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from mmap import PROT_EXEC
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.kinds import SQLITE_MAGIC
from cw_snapshot.snapshot.files.libraries import small_inputs
from cw_snapshot.snapshot.files.libraries.selection import MappedLibrary, choose, is_system
from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord, primary_records
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root, has_nodes_files
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path
from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.procfs import STORED_PAGE
from cw_snapshot.snapshot.kernel.tree import TreeProcess

if TYPE_CHECKING:
    from cw_snapshot.snapshot.files.access.owner import OwnerAccess
    from cw_snapshot.snapshot.tree_metadata import MetadataParts, TreeMetadata

KEY: Final = "library_copies"
"""The key in a tree's metadata that maps each copied library's path to the name under which the snapshot
stores it.
"""


def copies_of(metadata: TreeMetadata) -> dict[str, str]:
    """Return, by path, the streams of all files of which a restore can give the job a private copy."""
    return {**metadata.get(small_inputs.KEY, {}), **metadata.get(KEY, {})}


class LibrarySource:
    """An open library file with the interface through which a snapshot reads a process's memory pages. So it
    is stored by the same code, piece by piece, without being held in memory.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._stat_at_open = os.fstat(fd)
        self._failed = False
        self.size = self._stat_at_open.st_size
        self.intact = False
        """Whether the file has been read whole, and did not change meanwhile."""

    def runs(self) -> Runs:
        pages = (self.size + STORED_PAGE - 1) // STORED_PAGE
        return [(0, pages * STORED_PAGE)]

    def read_into(self, start: int, buffer: memoryview) -> None:
        filled = 0
        with suppress(OSError):
            while filled < len(buffer):
                count = os.preadv(self._fd, [buffer[filled:]], start + filled)
                if not count:
                    break
                filled += count
        # A short read does not fail the take. The copy just does not count as intact.
        if filled != min(len(buffer), self.size - start):
            self._failed = True
        buffer[filled:] = bytes(len(buffer) - filled)

    def finish(self) -> None:
        with suppress(OSError):
            file_stat = os.fstat(self._fd)
            unchanged = (
                file_stat.st_size == self.size and file_stat.st_mtime_ns == self._stat_at_open.st_mtime_ns
            )
            self.intact = unchanged and not self._failed
        self.close()

    def in_memory(self) -> FileContents:
        """Read the whole library into memory, and close it."""
        content = bytearray(self.size)
        self.read_into(0, memoryview(content))
        self.finish()
        return FileContents([(0, bytes(content))], self.size)

    def close(self) -> None:
        if self._fd >= 0:
            fd = self._fd
            self._fd = -1  # first, since a signal's exception may follow the close
            os.close(fd)


class TakenLibraries:
    """Copies a job's libraries during one take. Call the methods in the order they are defined."""

    def __init__(self) -> None:
        self._opened: dict[str, tuple[str, LibrarySource]] = {}
        """For each chosen path, its name in the snapshot and the open file."""
        self._inputs: set[str] = set()

    def open(
        self, folder: Path, members: Iterable[TreeProcess], records: Sequence[FileRecord], budget: int
    ) -> dict[str, LibrarySource]:
        """Choose and open the libraries to store, and return them by the name that each gets in the snapshot.

        :param folder: criu's images.
        :param budget: the limit on the total size of the copies, in bytes. Old copies don't count.
        """
        records_by_path = {
            record.path: record
            for record in primary_records(records)
            if not (record.writable or record.is_own_binary)
        }
        paths_by_id = {record.id: record.path for record in records if record.path in records_by_path}
        mappings: dict[str, list[tuple[int, images.Vma]]] = {}
        for member in members:
            for vma in images.vmas(folder, member.ns_pid):
                if (
                    vma.status & (images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED)
                    and vma.file_id in paths_by_id
                ):
                    mappings.setdefault(paths_by_id[vma.file_id], []).append((member.pid, vma))

        mapped = []
        for path, file_mappings in mappings.items():
            is_code = any(vma.prot & PROT_EXEC for _, vma in file_mappings)
            mapped.append(MappedLibrary(path, records_by_path[path].size, is_code, is_old_copy(path)))
        for library in choose(mapped, budget):
            source = _open(records_by_path[library.path], mappings[library.path], library.old_copy)
            if source:
                self._opened[library.path] = f"library/{len(self._opened)}", source
        return dict(self._opened.values())

    def open_inputs(self, records: Iterable[FileRecord], access: OwnerAccess) -> dict[str, LibrarySource]:
        """Open those of these small inputs that the job's user may still read, as :meth:`open` does."""
        for record in records:
            if record.path in self._opened:
                continue
            if OLD_COPY.fullmatch(record.path):
                # Only root can open an earlier restore's copy, so first make sure that it really is one.
                is_real = has_nodes_files(access.root) and is_old_copy(record.path)
                source = _open_input(record, ROOT) if is_real else None
            else:
                source = access.call(partial(_open_input, record, access.root))
            if source:
                self._opened[record.path] = f"library/{len(self._opened)}", source
                self._inputs.add(record.path)
        return dict(self._opened[path] for path in sorted(self._inputs))

    @property
    def copied(self) -> dict[str, str]:
        """The name in the snapshot of each library that was read whole and did not change meanwhile, by the
        library's path.
        """
        return {path: stream for path, (stream, source) in self._opened.items() if source.intact}

    def metadata(self) -> MetadataParts:
        fields: MetadataParts = {}
        for path, stream in self.copied.items():
            if path in self._inputs:
                fields.setdefault(small_inputs.KEY, {})[path] = stream
            else:
                fields.setdefault(KEY, {})[path] = stream
        return fields

    def close(self) -> None:
        for _, source in self._opened.values():
            source.close()


def predicted_copies(mappings: Mapping[int, Iterable[procfs.Mapping]], budget: int) -> list[MappedLibrary]:
    """Return the libraries that a take would copy now.

    :param mappings: the mappings of the job's processes, by pid.
    """
    links: dict[str, str] = {}
    executable_paths = set()
    for pid, process_mappings in mappings.items():
        for mapping in process_mappings:
            if not mapping.name.startswith("/") or not mapping.inode:
                continue
            links.setdefault(mapping.name, f"{procfs.PROC}/{pid}/map_files/{mapping.start:x}-{mapping.end:x}")
            if "x" in mapping.perms:
                executable_paths.add(mapping.name)

    mapped = []
    for path, link in links.items():
        is_code = path in executable_paths
        may_be_chosen = is_code or is_system(path) or is_old_copy(path)
        if may_be_chosen and not path.endswith(" (deleted)"):
            with suppress(OSError):  # unmapped meanwhile
                mapped.append(MappedLibrary(path, Path(link).stat().st_size, is_code, is_old_copy(path)))
    return choose(mapped, budget)


def is_old_copy(path: str) -> bool:
    """Return whether a file is a library copy that an earlier restore wrote into an `old-libraries` folder.

    That folder and its parent must both be root's, with mode 0700. The name alone proves nothing: a user can
    create such a folder, or rename one of root's that is in a folder which the user can write.
    """
    with suppress(OSError):
        match = OLD_COPY.fullmatch(path)
        if match:
            with open_path(match["folder"]) as folder:
                folder_stats = folder.stat, os.fstat(folder.above[-1])
            return all(
                (folder_stat.st_uid, stat.S_IMODE(folder_stat.st_mode)) == (0, stat.S_IRWXU)
                for folder_stat in folder_stats
            )
    return False


def _open(
    record: FileRecord, mappings: Iterable[tuple[int, images.Vma]], is_restored_copy: bool
) -> LibrarySource | None:
    for fd in _candidates(record.path, mappings, is_restored_copy):
        with suppress(OSError):
            file = Path(f"/proc/self/fd/{fd}")
            if _matches_record(record, file):
                return LibrarySource(os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))
    return None


def _open_input(record: FileRecord, root: Root) -> LibrarySource | None:
    with suppress(OSError), open_path(record.path, root) as file:
        if _matches_record(record, file.path):
            with os.fdopen(os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as content:
                # A SQLite database gets no copy: its reader must see later transactions.
                if content.read(len(SQLITE_MAGIC)) != SQLITE_MAGIC:
                    return LibrarySource(os.dup(content.fileno()))
    return None


def _candidates(
    path: str, mappings: Iterable[tuple[int, images.Vma]], is_restored_copy: bool
) -> Iterator[int]:
    """Yield O_PATH descriptors that may refer to the library which the job has mapped from `path`: first
    through /proc/PID/map_files, then through the path. Each is closed when the next is requested.
    """
    for pid, vma in mappings:
        with suppress(OSError):  # the job runs again, and may have exited or unmapped it
            fd = os.open(f"{procfs.PROC}/{pid}/map_files/{vma.start:x}-{vma.end:x}", os.O_PATH | os.O_CLOEXEC)
            try:
                yield fd
            finally:
                os.close(fd)
    with suppress(OSError), open_path(path) as file:
        # Root opens this path. Unless the file is a restore's own copy, it must be public, and no user may be
        # able to redirect the path.
        may_copy = is_restored_copy or (not file.exposed and file.stat.st_mode & stat.S_IROTH)
        if may_copy:
            yield file.fd


def _matches_record(record: FileRecord, file: Path) -> bool:
    """Return whether a file is the one that the job had mapped at the snapshot."""
    file_stat = file.stat()
    if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_size != record.size:
        return False
    if record.build_id:
        return build_id(file) == record.build_id
    return (file_stat.st_dev, file_stat.st_ino, file_stat.st_mtime_ns) == (
        record.dev,
        record.ino,
        record.mtime_ns,
    )
