"""Makes sure that in a restore criu opens the job's files and no others.

criu opens them by path, as root, and follows symbolic links. So the paths are checked just before criu
starts, and the files that it did open are checked before the restored processes run. If a user swaps a file
in between, the restore fails, and the user gains no access. Both checks are made with the credentials of the
job's owner (:mod:`.owner`).

The first check is in :mod:`.path_checks`, and the second is here.
"""

from __future__ import annotations

import os
import stat
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.access import access_modes as uses
from cw_snapshot.snapshot.files.access import watch_checks
from cw_snapshot.snapshot.files.access.owner import DeniedError, OwnerAccess
from cw_snapshot.snapshot.files.access.path_checks import FileKey, PathCheck, path_refusal
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.comparison import FilesDifferError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path, stat_path

_ANY_EXECUTE_BIT = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH
_FileUse = tuple[int, int, int, int, bool]
"""A :data:`FileKey`, the job's access to the file (bits of access(2)), and whether that is by a mapping."""


class OpenedFiles:
    """Makes sure that criu, which runs as root, opens only the job's files in a restore. The constructor
    checks the paths in criu's images in `folder`; :meth:`check` later checks what criu has opened.

    :raises FilesDifferError: a name leads to somebody else's file, or to one that the owner may not open.
    """

    def __init__(self, folder: Path, records: Iterable[FileRecord], access: OwnerAccess) -> None:
        self._root = access.root
        self._access = access
        self._folder = folder
        self._verified_in_container: set[FileKey] = set()
        entries = images.load(folder / "files.img", "fdinfo", "file_entry")
        self._file_id_of_fifo = {entry.id: entry.fifo.regf_id for entry in entries if entry.fifo.regf_id}
        self._first = PathCheck(folder, records, access)
        self._first.run(entries)

    def check(self, pids: Mapping[int, int]) -> None:
        """Check that the files which criu has opened for the restored processes are those whose paths were
        checked before criu started, and raise `FilesDifferError` if not.

        :param pids: maps each process's pid in criu's images to its pid in this process's pid namespace.
        """
        has_paths_to_check = (
            self._first.redirectable_paths or self._first.recheck_access_paths or self._first.watches
        )
        if not has_paths_to_check:
            return

        links_to_recheck: dict[_FileUse, Path] = {}
        inotify_fdinfos: dict[int, str] = {}
        for ns_pid, pid in pids.items():
            if not images.has_memory(self._folder, ns_pid):
                continue
            for file_id, name in self._links(ns_pid, pid):
                if file_id in self._first.watches:
                    inotify_fdinfos[file_id] = procfs.fdinfo(pid, int(name.removeprefix("fd/")))
                if not self._needs_second_check(file_id):
                    continue
                link = procfs.PROC / str(pid) / name
                file_stat = link.stat()
                path = self._first.redirectable_paths.get(file_id)
                if path:
                    self._check_opened(file_id, path, link, file_stat)
                if file_id in self._first.recheck_access_paths:
                    file_key = (file_id, file_stat.st_dev, file_stat.st_ino)
                    wanted = uses.of_link(link)
                    mapped = name.startswith("map_files/")
                    # Unchanged files are skipped, because this runs in the pause of a migration. A new file,
                    # mode or ACL shows in the change time.
                    has_changed = self._first.checked_before.get(file_key) != (file_stat.st_ctime_ns, wanted)
                    # The first check accepts execute permission for reading. Only a mapping may rely on that.
                    may_be_execute_only = file_stat.st_mode & _ANY_EXECUTE_BIT and not mapped
                    if has_changed or may_be_execute_only:
                        links_to_recheck[(*file_key, wanted, mapped)] = link

        if links_to_recheck or inotify_fdinfos:
            self._access.call(lambda: self._check_access(links_to_recheck, inotify_fdinfos))

    def _needs_second_check(self, file_id: int) -> bool:
        return file_id in self._first.redirectable_paths or file_id in self._first.recheck_access_paths

    def _check_opened(self, file_id: int, path: str, link: Path, file_stat: os.stat_result) -> None:
        """Refuse unless the file behind a restored process's `link` in /proc is the one at `path`."""
        opened = os.readlink(link)
        if opened != path:
            raise path_refusal(path, f"the path led to {opened} during the restore")
        self._first.check_owner(file_id, file_stat)
        file_key = (file_id, file_stat.st_dev, file_stat.st_ino)
        if isinstance(self._root, ContainerRoot) and file_key not in self._verified_in_container:
            why = self._why_not_inside(path, file_stat)
            if why:
                raise path_refusal(path, why)
            self._verified_in_container.add(file_key)

    def _why_not_inside(self, path: str, opened: os.stat_result) -> str:
        """Return why an opened file is not the container's file at `path`, or "". Equal paths prove nothing:
        the host may have a file of the same name.
        """
        stat_at = lstat_path if stat.S_ISLNK(opened.st_mode) else stat_path
        try:
            same = os.path.samestat(stat_at(path, self._root), opened)
        except OSError as error:
            return f"the file can't be opened: {error.strerror}"
        return "" if same else "the path led to another file during the restore"

    def _check_access(
        self, links_to_recheck: Mapping[_FileUse, Path], inotify_fdinfos: Mapping[int, str]
    ) -> None:
        """Check that the job's owner may open each file that criu has opened for the job. The check before
        criu started is not enough: even a file with the same inode number may be a new one.
        """
        for (file_id, device, inode, wanted, mapped), link in links_to_recheck.items():
            path = self._first.recheck_access_paths[file_id]
            with as_ourselves():
                fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
            try:
                self._access.require(fd, path, wanted, may_run=mapped)
                if (
                    file_id in self._first.redirectable_paths
                    and (file_id, device, inode) not in self._first.checked_before
                ):
                    # The first check did not see this file. The owner must also be able to reach it by its
                    # path.
                    with self._access.hold(path, os.F_OK) as at_path:
                        if not os.path.samestat(at_path.stat, os.fstat(fd)):
                            raise path_refusal(path, "the path led to another file during the restore")
            except DeniedError as denied:
                raise path_refusal(path, denied) from denied
            except OSError as error:
                raise path_refusal(path, f"the file can't be opened: {error.strerror}") from error
            finally:
                os.close(fd)
        for file_id, fdinfo in inotify_fdinfos.items():
            lines = list(watch_checks.misplaced_watches(self._access, fdinfo, self._first.watches[file_id]))
            if lines:
                raise FilesDifferError(count=len(lines), evidence=lines)

    def _links(self, ns_pid: int, pid: int) -> Iterator[tuple[int, str]]:
        """Yield criu's file id for each file that a restored process has open, mapped or as its working
        directory, with the name of the link to it in /proc/PID, such as `fd/3`.
        """
        (ids,) = images.load(self._folder / f"ids-{ns_pid}.img", "core", "task_kobj_ids_entry")
        table = self._folder / f"fdinfo-{ids.files_id}.img"
        if table.exists():
            for descriptor in images.load(table, "fdinfo", "fdinfo_entry"):
                yield self._file_id_of_fifo.get(descriptor.id, descriptor.id), f"fd/{descriptor.fd}"
        (fs,) = images.load(self._folder / f"fs-{ns_pid}.img", "fs", "fs_entry")
        yield fs.cwd_id, "cwd"
        if self._first.recheck_access_paths.get(fs.root_id, "/") != "/":
            yield fs.root_id, "root"
        if self._first.recheck_access_paths:
            yield images.load(self._folder / f"mm-{ns_pid}.img", "mm", "mm_entry")[0].exe_file_id, "exe"

        file_backed = images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED
        file_vmas = (vma for vma in images.vmas(self._folder, ns_pid) if vma.status & file_backed)
        vmas = [vma for vma in file_vmas if self._needs_second_check(vma.file_id)]
        mappings = procfs.mappings(pid) if vmas else []
        for vma in vmas:
            # The kernel may have merged neighbours, so look for the mapping that contains the old start.
            index = bisect_right(mappings, vma.start, key=lambda mapping: mapping.start) - 1
            enclosing = mappings[index]
            yield vma.file_id, f"map_files/{enclosing.start:x}-{enclosing.end:x}"
