"""Making sure that criu opens the job's files and no others.

criu opens them by name, as root, and follows links. So the names are checked once more just before it starts,
and what it did open is checked while it still holds the tasks. A user who swaps a name in between loses the
restore and gains nothing.
"""

from __future__ import annotations

import os
import stat
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.place_evidence import Need, imaged
from cw_snapshot.snapshot.files.records import KERNEL_S_OWN, FileRecord, absolute
from cw_snapshot.snapshot.files.survey import FilesDifferError, foreign
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.roots import ContainerRoot, Root, as_its_user
from cw_snapshot.snapshot.kernel.trusted_paths import ROOT, ForeignLinkError, hold, look, look_at_name

_TERMINALS = ("/dev/pts/", "/dev/ptmx")
_LINK_ITSELF = os.O_PATH | os.O_NOFOLLOW


class OpenedFiles:
    """The files that the images in `folder` name.

    :raises FilesDifferError: a name leads to somebody else's file.
    """

    def __init__(self, folder: Path, records: Iterable[FileRecord], root: Root = ROOT) -> None:
        self._root = root
        self._folder = folder
        self._records = {record.id: record for record in records}
        self._exposed: dict[int, str] = {}
        """The paths that a user can change, by id, with root's links resolved."""
        self._named: set[int] = set()
        """In a sandbox, the ids of all that criu opens by name."""
        self._inside: set[tuple[int, int, int]] = set()
        self._allowed: set[tuple[int, int, int]] = set()
        deleted = images.remapped(folder)
        for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
            if not entry.HasField("reg") or entry.reg.ext:
                continue
            if isinstance(root, ContainerRoot) and root.user:
                self._named.add(entry.id)
            if not (path := absolute(entry.reg.name)).startswith(KERNEL_S_OWN):
                if entry.id in deleted:
                    self._check_name(str(Path(path).parent))
                elif entry.reg.flags & _LINK_ITSELF == _LINK_ITSELF and stat.S_ISLNK(entry.reg.mode):
                    if above := self._check_name(str(Path(path).parent), always=True):
                        self._exposed[entry.id] = str(Path(above, Path(path).name))
                elif exposed := self._check_name(path, entry.id):
                    self._exposed[entry.id] = exposed
        for place in imaged(folder, root):
            if place.need is Need.SOCKET:
                self._check_name(place.path)

    def _check_name(self, path: str, file_id: int = 0, *, always: bool = False) -> str:
        """Returns the resolved path if a user can change where it leads, or `always`; else empty."""
        try:
            with hold(path, self._root) as held:
                self._check_owner(file_id, held.stat)
                if isinstance(self._root, ContainerRoot):
                    return "" if path.startswith(_TERMINALS) else path
                return os.readlink(held.path) if always or held.exposed else ""
        except ForeignLinkError as error:
            raise FilesDifferError(count=1, evidence=[f"{path}: {error.strerror}"]) from error
        except OSError:  # criu makes terminals itself, and reports what else is missing
            return "" if path.startswith("/dev/pts/") else path

    def _check_owner(self, file_id: int, now: os.stat_result) -> None:
        if (record := self._records.get(file_id)) and (why := foreign(record, now)):
            raise FilesDifferError(count=1, evidence=[f"{record.path}: {why}"])

    def check(self, pids: Mapping[int, int]) -> None:
        """Compare what the restored tasks hold.

        :param pids: in our pid namespace, by the pids in the images.
        """
        for ns_pid, pid in pids.items() if self._exposed or self._named else ():
            if images.has_memory(self._folder, ns_pid):
                for file_id, link in self._links(ns_pid, pid):
                    if path := self._exposed.get(file_id):
                        self._check_opened(file_id, path, procfs.PROC / str(pid) / link)
                    if file_id in self._named:
                        self._check_access(procfs.PROC / str(pid) / link)

    def _check_opened(self, file_id: int, path: str, link: Path) -> None:
        opened = os.readlink(link)
        if opened != path:
            raise FilesDifferError(count=1, evidence=[f"{path}: it led to {opened} during the restore"])
        now = link.stat()
        self._check_owner(file_id, now)
        if isinstance(self._root, ContainerRoot) and (file_id, now.st_dev, now.st_ino) not in self._inside:
            if why := self._why_not_inside(path, now):
                raise FilesDifferError(count=1, evidence=[f"{path}: {why}"])
            self._inside.add((file_id, now.st_dev, now.st_ino))

    def _why_not_inside(self, path: str, opened: os.stat_result) -> str:
        """The name proves nothing here: a file of the host may have the same."""
        try:
            same = os.path.samestat(
                (look_at_name if stat.S_ISLNK(opened.st_mode) else look)(path, self._root), opened
            )
        except OSError as error:
            return f"it can't be opened: {error.strerror}"
        return "" if same else "it led to another file during the restore"

    def _check_access(self, link: Path) -> None:
        """A sandbox's user can mount any file of the host at any path, also below /proc and /sys."""
        assert isinstance(self._root, ContainerRoot) and self._root.user
        uid, now = self._root.user[0], link.stat()
        # The link's own permissions show how the file is open (fs/proc/fd.c, tid_fd_update_inode).
        wanted = os.X_OK if link.name == "cwd" else link.lstat().st_mode >> 6 & (os.R_OK | os.W_OK)
        if now.st_uid == uid or (now.st_dev, now.st_ino, wanted) in self._allowed:
            return
        fd = os.open(link, os.O_PATH)
        try:
            if not as_its_user(
                self._root, lambda: os.access(f"/proc/self/fd/{fd}", wanted, effective_ids=True)
            ):
                raise FilesDifferError(count=1, evidence=[f"{os.readlink(link)}: uid {uid} may not open it"])
        finally:
            os.close(fd)
        self._allowed.add((now.st_dev, now.st_ino, wanted))

    def _links(self, ns_pid: int, pid: int) -> Iterator[tuple[int, str]]:
        """File ids, each with its link in /proc/PID."""
        (ids,) = images.load(self._folder / f"ids-{ns_pid}.img", "core", "task_kobj_ids_entry")
        if (table := self._folder / f"fdinfo-{ids.files_id}.img").exists():
            yield from ((e.id, f"fd/{e.fd}") for e in images.load(table, "fdinfo", "fdinfo_entry"))
        (fs,) = images.load(self._folder / f"fs-{ns_pid}.img", "fs", "fs_entry")
        yield fs.cwd_id, "cwd"
        of_files = images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED
        vmas = [
            v
            for v in images.vmas(self._folder, ns_pid)
            if v.status & of_files and (v.file_id in self._exposed or v.file_id in self._named)
        ]
        mappings = procfs.mappings(pid) if vmas else []
        for vma in vmas:  # the kernel may have merged neighbours
            now = mappings[bisect_right(mappings, vma.start, key=lambda m: m.start) - 1]
            yield vma.file_id, f"map_files/{now.start:x}-{now.end:x}"
