"""Reads the contents of files that a snapshot stores, because no other node has them or the job is about to
change them. Holes are left out. :mod:`.take.file_capture` chooses the files.
"""

from __future__ import annotations

import errno
import os
import stat
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from blake3 import blake3

from cw_snapshot.snapshot.criu.images import O_ACCMODE
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, stat_path
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.kernel.procfs import STORED_PAGE, Mapping, OpenDescriptor

if TYPE_CHECKING:
    from cw_snapshot.snapshot.kernel.pagemap import Runs

NODE_LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay")
"""The types of file system that no other node shares."""
_READ_BYTES = 16 << 20
"""How many bytes of a file are read between two checks that the pause has time left. Reading them takes 10
ms.
"""
_ZEROS = bytes(1 << 20)

Part = tuple[int, bytes | memoryview]


class FileContents:
    """A file's contents in our memory, without its holes. It has the interface through which a snapshot reads
    a process's memory pages, so the same code stores it.

    :param parts: the file's ranges of data in order, each as its offset (a multiple of the page size) and its
        bytes.
    """

    def __init__(self, parts: Sequence[Part], size: int) -> None:
        self._parts = parts
        self._starts = [start for start, _ in parts]
        self.size = size

    @classmethod
    def read(
        cls,
        path: Path,
        size: int,
        in_time: Callable[[], None] = lambda: None,
        spend: Callable[[int], None] = lambda _: None,
        buffer: memoryview | None = None,
    ) -> FileContents:
        """Read the first `size` bytes of a file.

        :param in_time: called periodically; raises when the reading has taken too long.
        :param spend: called with the size of each piece before it is read; raises when that is too much.
        :param buffer: preallocated memory to read into, at the file's own offsets; what does not fit is
            allocated.
        """
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # never wait for a lease
        try:
            parts: list[Part] = []
            buffer_end = _round_down_to_page(len(buffer or b""))
            for run_start, run_bytes in data_runs(fd, size):
                range_end = min(size, run_start + run_bytes)
                offset = run_start
                while offset < range_end:
                    in_time()
                    # A piece lies wholly in the buffer, or wholly beyond it.
                    in_buffer = offset < buffer_end
                    limit = min(range_end, buffer_end) if in_buffer else range_end
                    count = min(_READ_BYTES, limit - offset)
                    spend(count)
                    if buffer is not None and in_buffer:
                        piece = buffer[offset : offset + count]
                        bytes_read = os.preadv(fd, [piece], offset)
                        parts.append((offset, piece[:bytes_read]))
                    else:
                        parts.append((offset, os.pread(fd, count, offset)))
                    offset += count
        finally:
            os.close(fd)
        return cls(parts, size)

    @property
    def parts(self) -> Sequence[Part]:
        return self._parts

    def is_prefix_of(self, path: Path) -> bool:
        """Return whether the file at `path` begins with the contents that this object holds."""
        other = FileContents.read(path, self.size)
        if other.runs() == self.runs():
            return list(other.parts) == list(self.parts)
        return other.digest() == self.digest()  # its holes are elsewhere

    def digest(self) -> str:
        """Return the BLAKE3 digest of the whole file, with holes read as zeros."""
        hasher = blake3()
        hashed_bytes = 0
        # The empty part at the end makes the loop hash a trailing hole.
        for start, part in [*self._parts, (self.size, b"")]:
            hash_zeros(hasher, start - hashed_bytes)
            hasher.update(part)
            hashed_bytes = start + len(part)
        return hasher.hexdigest()

    def runs(self) -> Runs:
        """Return the offset and length of each range of data, in whole pages."""
        return [(start, round_up_to_page(len(part))) for start, part in self._parts]

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill `buffer` with the file's bytes from the offset `start` on."""
        filled = 0
        while filled < len(buffer):
            index = bisect_right(self._starts, start + filled) - 1
            part_start, part_bytes = self._parts[index]
            offset_in_part = start + filled - part_start
            part = memoryview(part_bytes)[offset_in_part:][: len(buffer) - filled]
            if not part:  # the rest of a part's last page reads as zeros
                end = self._starts[index + 1] - start if index + 1 < len(self._starts) else len(buffer)
                part = memoryview(bytes(min(end, len(buffer)) - filled))
            buffer[filled : filled + len(part)] = part
            filled += len(part)

    def finish(self) -> None:
        return


def _round_down_to_page(size: int) -> int:
    return size // STORED_PAGE * STORED_PAGE


def round_up_to_page(size: int) -> int:
    return (size + STORED_PAGE - 1) // STORED_PAGE * STORED_PAGE


def hash_zeros(hasher: blake3, count: int) -> None:
    """Add a hole of `count` bytes to a hash."""
    for done in range(0, count, len(_ZEROS)):
        hasher.update(_ZEROS[: count - done])


def data_runs(fd: int, end: int, start: int = 0) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each range of a file that is no hole, from the page boundary `start` to
    `end`. The ranges are widened to whole pages, since the blocks of a disk may be smaller.
    """
    while start < end:
        data_start = _next_data(fd, start)
        if data_start is None or data_start >= end:
            return
        hole_start = os.lseek(fd, data_start, os.SEEK_HOLE)
        run_start = _round_down_to_page(data_start)
        # The file may get a hole here between the two calls. A run has at least one page all the same.
        start = round_up_to_page(min(end, max(hole_start, data_start + 1)))
        yield run_start, start - run_start


def _next_data(fd: int, offset: int) -> int | None:
    try:
        return os.lseek(fd, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:  # only a hole is left
            return None
        raise


def on_tmpfs(path: Path, root: Root = ROOT) -> bool:
    """Return whether a path is on a tmpfs, as a job with this root folder sees it."""
    try:
        return stat_path(path, root).st_dev in tmpfs_below(root)
    except OSError:
        return False


def tmpfs_below(root: Root) -> set[int]:
    """Return the device numbers of the tmpfs mounts that a job with this root folder sees."""
    return devices_below(root, ("tmpfs",))


def devices_below(root: Root, kinds: Collection[str]) -> set[int]:
    """Return the device numbers of the file systems of these types that a job with this root folder sees."""
    return _devices(root.mountinfo if isinstance(root, ContainerRoot) else _mountinfo(os.getpid()), kinds)


def tmpfs_devices(pid: int) -> set[int]:
    """Return the device numbers of the tmpfs mounts that a process sees."""
    return _devices(_mountinfo(pid), ("tmpfs",))


def _mountinfo(pid: int) -> bytes:
    return (procfs.PROC / str(pid) / "mountinfo").read_bytes()


def _devices(mountinfo: bytes, kinds: Collection[str]) -> set[int]:
    return {mount.device for mount in parse_mounts(mountinfo) if mount.kind in kinds}


@dataclass(frozen=True, slots=True)
class TmpfsFile:
    """A file on a tmpfs that is not deleted, and that a process has open or mapped for writing."""

    identity: tuple[int, int]
    """The file's device and inode number."""
    where: str
    """How the process holds the file, for messages: `fd 3 -> /dev/shm/x` or `mapping /dev/shm/x`."""
    size: int
    stored_bytes: int
    """The file's size without its holes, which is how many bytes a take must copy."""
    mapped: bool


def writable_tmpfs_files(
    pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]
) -> list[TmpfsFile]:
    """Return the tmpfs files that a running process can write, each one once. A take would copy them."""
    proc_folder = procfs.PROC / str(pid)
    files: dict[tuple[int, int], TmpfsFile] = {}
    try:
        devices = tmpfs_devices(pid)
    except OSError:
        return []

    def add(path: Path, where: str, mapped: bool) -> None:
        with suppress(OSError):  # closed or unmapped meanwhile
            file_stat = path.stat()
            is_named_file = stat.S_ISREG(file_stat.st_mode) and file_stat.st_nlink
            if is_named_file and file_stat.st_dev in devices:
                identity = file_stat.st_dev, file_stat.st_ino
                file = TmpfsFile(identity, where, file_stat.st_size, 512 * file_stat.st_blocks, mapped)
                files.setdefault(identity, file)

    for mapping in mappings:
        writes_through = not mapping.private and "w" in mapping.perms
        maps_file = mapping.inode and mapping.name.startswith("/")
        if writes_through and maps_file:
            add(
                proc_folder / "map_files" / f"{mapping.start:x}-{mapping.end:x}",
                f"mapping {mapping.name}",
                True,
            )
    for descriptor in descriptors:
        if descriptor.target.startswith("/") and not descriptor.target.startswith(("/dev/null", "/proc/")):
            with suppress(OSError, ValueError, IndexError):
                info = (proc_folder / "fdinfo" / str(descriptor.fd)).read_text()
                flags = int(info.partition("flags:")[2].split()[0], 8)
                if flags & O_ACCMODE != os.O_RDONLY:
                    add(
                        proc_folder / "fd" / str(descriptor.fd),
                        f"fd {descriptor.fd} -> {descriptor.target}",
                        False,
                    )
    return list(files.values())
