"""Finds the paths of a job's inotify watches for criu, and restores watches whose file is gone.

The kernel names a watched file by device, inode and file handle (proc_pid_fdinfo(5)). criu opens the handle
to learn the path (criu/fsnotify.c, check_open_handle). Some file systems can't open handles, among them
overlayfs, the root of most containers. There we search for the inode before the pause and leave its path
in criu's cache of such paths (criu/irmap.c).
"""

from __future__ import annotations

import os
import re
import secrets
import stat
import struct
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from cw_snapshot._system.libc import LIBC
from cw_snapshot._text import first_names
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files import contents as carried_files
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root, as_its_user, of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, stat_path
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.procfs import PROC, OpenDescriptor, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import TreeProcess

_WATCH = re.compile(
    r"^inotify wd:\S+ ino:([0-9a-f]+) sdev:([0-9a-f]+) "
    r"(?:.*fhandle-type:([0-9a-f]{1,8}) f_handle:((?:[0-9a-f]{2})+))?",
    re.MULTILINE,
)
_MINOR_BITS = 20
SUBSTITUTE_PREFIX = "/dev/shm/.cw-watched-"
"""The path prefix of the empty files that stand in for missing watched files in a container."""
_IRMAP_CACHE_MAGIC = 0x57004059
"""The magic number of irmap-cache, the file in which criu looks up the path of a watched inode
(criu/include/magic.h).
"""
_MAX_SEARCHED = 100_000
"""How many names the search for a watched file's inode checks below one folder before it gives up."""


@dataclass(frozen=True, slots=True)
class InotifyWatch:
    """One inotify watch, with the identity of the watched file."""

    device: int
    """The file's device number, in the kernel's own encoding (linux/kdev_t.h)."""
    inode: int
    handle: bytes
    """The watched file's `struct file_handle`, for open_by_handle_at(2); empty if fdinfo shows none."""

    @property
    def st_dev(self) -> int:
        major, minor = divmod(self.device, 1 << _MINOR_BITS)
        return os.makedev(major, minor)


def parse(fdinfo: str) -> list[InotifyWatch]:
    """Parse the watches from the fdinfo of an inotify descriptor."""
    watches = []
    for inode, device, handle_type, handle_hex in _WATCH.findall(fdinfo):
        handle = _handle(int(handle_type, 16), bytes.fromhex(handle_hex)) if handle_hex else b""
        watches.append(InotifyWatch(device=int(device, 16), inode=int(inode, 16), handle=handle))
    return watches


def _handle(kind: int, handle_bytes: bytes) -> bytes:
    """Build a `struct file_handle`: the length, the type and the bytes."""
    return struct.pack("=II", len(handle_bytes), kind) + handle_bytes


def _watches(pid: int, descriptors: Sequence[OpenDescriptor]) -> dict[InotifyWatch, int]:
    """Map each watch of a process to its inotify descriptor."""
    fds = [descriptor.fd for descriptor in descriptors if descriptor.target == "anon_inode:inotify"]
    return {watch: fd for fd in fds for watch in parse(procfs.fdinfo(pid, fd))}


class _MountView:
    """Finds the paths of watched files in the mounts that one process sees."""

    def __init__(self, pid: int) -> None:
        self._proc = PROC / str(pid)
        self._root = of_process(pid)
        self._mounts = procfs.mount_points(pid)

    def mounts_of(self, watch: InotifyWatch) -> list[str]:
        return self._mounts.get(watch.st_dev, [])

    def path_by_handle(self, watch: InotifyWatch) -> str:
        """Return the path that criu will find by opening the watch's file handle; "" if that can't
        be opened.
        """
        if not watch.handle:
            return ""
        for point in self.mounts_of(watch):
            with suppress(OSError), open_path(point, self._root) as top:
                mount_fd = os.open(top.path, os.O_RDONLY | os.O_DIRECTORY)
                fd = LIBC.open_by_handle_at(mount_fd, watch.handle, os.O_PATH | os.O_CLOEXEC)
                os.close(mount_fd)
                if fd >= 0:
                    try:
                        return os.readlink(f"/proc/self/fd/{fd}")
                    finally:
                        os.close(fd)
        return ""

    def search(self, watches: Iterable[InotifyWatch]) -> dict[InotifyWatch, str]:
        """Search the file systems for the inodes of these inotify watches, starting in the process's working
        directory, and return the path found for each watch. The search gives up after a fixed number of
        files, so some watches may be left out.
        """
        unresolved = {(watch.st_dev, watch.inode): watch for watch in watches if watch.handle}
        paths: dict[InotifyWatch, str] = {}
        if not unresolved:
            return paths
        devices = {device for device, _ in unresolved}
        points = [point for device in devices for point in self._mounts.get(device, [])]
        for top in dict.fromkeys([os.readlink(self._proc / "cwd"), *points]):
            for path, file_stat in islice(self._walk(top, devices), _MAX_SEARCHED):
                watch = unresolved.pop((file_stat.st_dev, file_stat.st_ino), None)
                if watch:
                    paths[watch] = path
                if not unresolved:
                    return paths
        return paths

    def _walk(self, top: str, devices: set[int]) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the path and lstat(2) of everything below the folder `top`, breadth first. Only the file
        systems with these device numbers are entered, since another one may hang.
        """
        searched_mounts = {point for device in devices for point in self._mounts.get(device, [])}
        other_mounts = {point for points in self._mounts.values() for point in points} - searched_mounts
        # The queue has folders, each with the names to look at there; no names means all. It starts in the
        # parent, so that `top` itself is yielded too.
        queue = deque([(str(Path(top).parent), [Path(top).name])])
        while queue:
            parent, names = queue.popleft()
            with suppress(OSError), open_path(parent, self._root) as folder:
                for name in names or os.listdir(folder.path):
                    path = f"{parent.rstrip('/')}/{name}"
                    if path in other_mounts or not path.isprintable():  # criu's images hold UTF-8 only
                        continue
                    with suppress(OSError):
                        file_stat = os.lstat(name or ".", dir_fd=folder.fd)  # the name of "/" is empty
                        yield path, file_stat
                        if stat.S_ISDIR(file_stat.st_mode) and file_stat.st_dev in devices:
                            queue.append((path, []))


def findings(process: ProcessInfo) -> Iterator[Finding]:
    """Yield a refusal for each inotify watch of a process that criu could not dump: the watched file's path
    can't be found, or it is a deleted file on a tmpfs.
    """
    pid = process.member.pid
    watches = _watches(pid, process.descriptors)
    if not watches:
        return
    try:
        view = _MountView(pid)
        tmpfs_devices = carried_files.tmpfs_devices(pid)
        paths = {watch: view.path_by_handle(watch) for watch in watches}
        paths |= view.search(watch for watch, path in paths.items() if not path)
    except (ProcessGoneError, OSError):
        return
    # Read again: a watch ends with its file, which may have been deleted while we looked.
    for watch, fd in _watches(pid, process.descriptors).items():
        if watch not in paths:  # added since the first reading
            continue
        path = paths[watch]
        if not path:
            point = next(iter(view.mounts_of(watch)), "/")
            yield Finding(
                "inotify-watch",
                Severity.REFUSAL,
                "criu can't locate a watched file, because its file system (overlayfs, for example) does "
                "not open file handles",
                f"{process.who} fd {fd} watches inode {watch.inode} below {point}",
                "keep the watched files on a volume or a tmpfs, or turn the program's file watching off "
                "(auto-reload, for example)",
            )
        elif path.endswith(" (deleted)") and watch.st_dev in tmpfs_devices:
            yield Finding(
                "inotify-watch",
                Severity.REFUSAL,
                "criu can't dump a watch on a deleted file of a tmpfs",
                f"{process.who} fd {fd} watches {path}",
                "close the deleted file before the take",
                variant="deleted",
            )


def prepare(folder: Path, members: Iterable[TreeProcess]) -> None:
    """Before the pause, search for the watched files that criu can't find by their file handles, and write
    their paths to criu's irmap-cache in `folder`. criu verifies them.
    """
    paths: dict[InotifyWatch, str] = {}
    for member in members:
        with suppress(ProcessGoneError, OSError):
            watches = _watches(member.pid, procfs.descriptors(member.pid)).keys() - paths.keys()
            if watches:
                view = _MountView(member.pid)
                paths |= view.search(watch for watch in watches if not view.path_by_handle(watch))
    if paths:
        entry_class = images.message("fh", "irmap_cache_entry")
        entries = [
            entry_class(dev=watch.device, inode=watch.inode, path=path) for watch, path in paths.items()
        ]
        images.create_service(folder / "irmap-cache", _IRMAP_CACHE_MAGIC, entries)


def substitute_missing(folder: Path, root: Root = ROOT) -> list[str]:
    """Before a restore, point each watch whose file is gone at an empty substitute file, or criu would fail.

    The substitutes are deleted with `folder` when the job runs. So the kernel sends the job the events it
    would have sent for the real file: IN_DELETE_SELF and IN_IGNORED.

    :returns: notes for the user.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    orphaned_watches = [watch for entry in entries for watch in entry.ify.wd if not _exists(watch, root)]
    # A watch has no path if its file was deleted before the take. If the job holds that file open, criu puts
    # the watch on its copy of the file, not on the substitute.
    paths = sorted({os.fsdecode(watch.f_handle.path) for watch in orphaned_watches} - {""})
    for number, watch in enumerate(orphaned_watches):
        if isinstance(root, ContainerRoot):  # criu does not see `folder` there
            substitute = Path(SUBSTITUTE_PREFIX + secrets.token_hex(8))
            with open_path(substitute.parent, root) as parent:
                as_its_user(root, partial(os.mknod, substitute.name, dir_fd=parent.fd))
        else:
            substitute = folder / f"watched-{number}"
            substitute.touch(0o600)
        watch.f_handle.path = str(substitute)
    if orphaned_watches:
        images.store(folder / "files.img", entries)
    if not paths:
        return []
    return [f"the job watched {first_names(paths, 1)}, now gone: inotify reports a deletion to the job"]


def substitutes(folder: Path, root: Root) -> list[Path]:
    """Return the empty files that a restore created in a container in place of missing watched files. Delete
    them when the job runs.
    """
    if not isinstance(root, ContainerRoot):
        return []
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    paths = (os.fsdecode(watch.f_handle.path) for entry in entries for watch in entry.ify.wd)
    return [Path(path) for path in paths if path.startswith(SUBSTITUTE_PREFIX)]


def _exists(entry: Any, root: Root) -> bool:
    """Return whether the file of a watch in criu's images exists: by its path, or else by its file handle."""
    handle = entry.f_handle
    if isinstance(root, ContainerRoot):  # a bare handle can name a file outside of it
        with suppress(OSError):
            return bool(handle.path and stat_path(os.fsdecode(handle.path), root))
        return False
    if handle.path:
        return os.access(handle.path, os.F_OK)
    # criu stores a handle as 64-bit words.
    handle_bytes = struct.pack(f"={len(handle.handle)}Q", *handle.handle)[: handle.bytes]
    watch = InotifyWatch(entry.s_dev, entry.i_ino, _handle(handle.type, handle_bytes))
    return bool(_MountView(os.getpid()).path_by_handle(watch))
