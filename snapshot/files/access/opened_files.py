"""Makes sure that in a restore criu opens the job's files and no others.

criu opens them by path, as root, and follows symbolic links. So the paths are checked just before criu
starts, and the files that it did open are checked before the restored processes run. If a user swaps a file
in between, the restore fails, and the user gains no access. Both checks are made with the credentials of the
job's owner (:mod:`.owner`).

The first check notes what the second must verify:

- for a path that a user could redirect, that criu has opened the file at that very path;
- for such a path, and for every path in a "sandbox" (a container that an ordinary user has created), that the
  owner may open the file which criu got;
- for an inotify watch on such a path, that the watch is on the right file.

`access.who` has the owner's credentials. It is None if the restore keeps root's rights, and then permissions
and watches are not checked. In criu's files.img, a `reg` entry is a file that criu opens by path, unless it
is marked `ext` and so is handed to criu as a descriptor.
"""

from __future__ import annotations

import os
import stat
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.access import access_modes as uses
from cw_snapshot.snapshot.files.access import watch_checks
from cw_snapshot.snapshot.files.access.owner import DeniedError, OwnerAccess
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, FileRecord, absolute
from cw_snapshot.snapshot.files.restore.comparison import FilesDifferError, why_wrong_owner
from cw_snapshot.snapshot.files.special.watches import SUBSTITUTE_PREFIX
from cw_snapshot.snapshot.files.take.required_paths import PathKind, from_images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError, lstat_path, stat_path

_TERMINALS = ("/dev/pts/", "/dev/ptmx")
_LINK_ITSELF = os.O_PATH | os.O_NOFOLLOW
"""With both flags, open(2) returns a descriptor of a symbolic link itself, not of its target."""
_ANY_EXECUTE_BIT = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH
_NO_WATCH = 0
"""A watch number (wd) that matches no watch."""

_FileKey = tuple[int, int, int]
"""criu's file id, the device and the inode."""
_FileUse = tuple[int, int, int, int, bool]
"""A :data:`_FileKey`, the job's access to the file (bits of access(2)), and whether that is by a mapping."""


def _refusal(path: str, why: object) -> FilesDifferError:
    return FilesDifferError(count=1, evidence=[f"{path}: {why}"])


class OpenedFiles:
    """Makes sure that criu, which runs as root, opens only the job's files in a restore. The constructor
    checks the paths in criu's images in `folder`; :meth:`check` later checks what criu has opened.

    :raises FilesDifferError: a name leads to somebody else's file, or to one that the owner may not open.
    """

    def __init__(self, folder: Path, records: Iterable[FileRecord], access: OwnerAccess) -> None:
        self._root = access.root
        self._access = access
        self._folder = folder
        self._records = {record.id: record for record in records}
        self._redirectable_paths: dict[int, str] = {}
        """The paths that a user could point at another file during the restore, by criu's file id. Symbolic
        links that belong to root are resolved.
        """
        self._recheck_access_paths: dict[int, str] = {}
        """The paths of the files whose permissions are checked again after criu has opened them, by criu's
        file id.
        """
        self._checked_before: dict[_FileKey, tuple[int, int]] = {}
        """What we saw of each file that the job's owner could open before criu started: maps (criu's file id,
        device, inode) to (ctime, granted bits of access(2)). If both are the same after criu has opened the
        file, its permissions usually need no second check.
        """
        self._verified_in_container: set[_FileKey] = set()
        self._watches: dict[int, dict[int, str]] = {}
        """The paths of the watches to check again, by criu's id of the inotify descriptor and then by wd."""

        entries = images.load(folder / "files.img", "fdinfo", "file_entry")
        self._file_id_of_fifo = {entry.id: entry.fifo.regf_id for entry in entries if entry.fifo.regf_id}
        self._check_before_criu(entries)

    def _check_before_criu(self, entries: list[Any]) -> None:
        """Make the first check on the `entries` of files.img, and note what the second must verify."""
        folder = self._folder
        access = self._access
        deleted_ids = images.remapped(folder)
        created_ids = uses.made_by_criu(folder, entries)
        existing_files = []
        for entry in entries:
            if not entry.HasField("reg") or entry.reg.ext:
                continue
            path = absolute(entry.reg.name)
            if access.sandbox:  # its user can mount any file of the host anywhere, also below /proc and /sys
                self._recheck_access_paths[entry.id] = path
            if path.startswith(KERNEL_FS_PREFIXES):
                continue
            if entry.id in deleted_ids:
                # criu recreates a deleted file in its old folder.
                self._check_path(str(Path(path).parent))
            elif entry.id in created_ids:  # a terminal
                path_to_recheck = self._check_path(path)
                if path_to_recheck:
                    self._redirectable_paths[entry.id] = path_to_recheck
            else:
                existing_files.append(entry.reg)

        for required in from_images(folder, self._root):
            if required.need is PathKind.SOCKET:
                self._check_path(required.path)
        working_ids = uses.working_folder_ids(folder)
        watches = self._watch_paths(entries) if access.who else []
        access.call(lambda: self._check_paths(existing_files, working_ids, watches))

    def _watch_paths(self, entries: Iterable[Any]) -> list[tuple[int, int, str]]:
        """Return, for each inotify watch whose path the job's owner must be able to read, criu's id of the
        inotify descriptor, the watch's number (wd) and the path.

        A watch whose file is gone points at an empty substitute that we have made. That is checked only in a
        container that an ordinary user has created, where the substitute belongs to the job's owner. Its
        number is given as `_NO_WATCH`, because criu may put the watch on a deleted file of the job's instead.
        """
        watches = []
        for entry in entries:
            for watch in entry.ify.wd:
                path = os.fsdecode(watch.f_handle.path)
                if not path.startswith((*KERNEL_FS_PREFIXES, f"{self._folder}/", SUBSTITUTE_PREFIX)):
                    watches.append((entry.id, watch.wd, path))
                elif self._access.sandbox and path.startswith(SUBSTITUTE_PREFIX):
                    watches.append((entry.id, _NO_WATCH, path))
        return watches

    def _check_paths(
        self, regs: Iterable[Any], working_ids: set[int], watches: Iterable[tuple[int, int, str]]
    ) -> None:
        """Check the paths of criu's file entries (`regs`) and of the watches, and note which to check again.
        Runs with the owner's credentials.
        """
        for reg in regs:
            path = absolute(reg.name)
            record = self._records.get(reg.id)
            if reg.flags & _LINK_ITSELF == _LINK_ITSELF and stat.S_ISLNK(reg.mode):
                # To open a link itself, a user only needs to enter its folder.
                parent = self._check_path(str(Path(path).parent), wanted=os.X_OK, always=True)
                if parent:
                    self._redirectable_paths[reg.id] = str(Path(parent, Path(path).name))
                    self._recheck_access_paths.pop(reg.id, None)  # a link has no permissions
                continue
            wanted = uses.of_record(record) if record and record.mapped else uses.of_entry(reg, working_ids)
            path_to_recheck = self._check_path(path, reg.id, wanted)
            if path_to_recheck:
                self._redirectable_paths[reg.id] = path_to_recheck
                if self._access.who:
                    self._recheck_access_paths[reg.id] = path
        for file_id, wd, path in watches:
            path_to_recheck = self._check_path(path, wanted=os.R_OK)
            if path_to_recheck:
                self._watches.setdefault(file_id, {})[wd] = path

    def _check_path(self, path: str, file_id: int = 0, wanted: int = os.F_OK, *, always: bool = False) -> str:
        """Raise `FilesDifferError` unless the job's owner may open a path with the `wanted` access. Returns
        the resolved path if it must be checked again after criu has opened it, because a user could redirect
        it meanwhile, or if `always`; else "". What it saw of the file is noted in `_checked_before`.

        :param file_id: criu's id of the file; 0 if the path has no file record to compare its owner with.
        """
        try:
            with self._access.hold(path, wanted, may_run=True) as handle:
                self._check_owner(file_id, handle.stat)
                file_key = (file_id, handle.stat.st_dev, handle.stat.st_ino)
                self._checked_before[file_key] = (handle.stat.st_ctime_ns, wanted)
                if isinstance(self._root, ContainerRoot):
                    # In a container no path counts as safe from redirection, except a terminal's.
                    return "" if path.startswith(_TERMINALS) else path
                # A path is `exposed` if a user other than root can write to a folder on it.
                needs_recheck = always or handle.exposed or self._is_execute_only(handle.fd, path, wanted)
                return os.readlink(handle.path) if needs_recheck else ""
        except DeniedError as denied:
            raise _refusal(path, denied) from denied
        except ForeignLinkError as error:
            raise _refusal(path, error.strerror) from error
        except OSError:  # criu makes terminals itself, and reports what else is missing
            return "" if path.startswith("/dev/pts/") else path

    def _is_execute_only(self, fd: int, path: str, wanted: int) -> bool:
        """Return whether the job's owner may execute a file but not read it. The job may then map the file,
        but must not get a descriptor of it.
        """
        try:
            self._access.require(fd, path, wanted)
        except DeniedError:
            return True
        return False

    def _check_owner(self, file_id: int, file_stat: os.stat_result) -> None:
        record = self._records.get(file_id)
        if not record:
            return
        why = why_wrong_owner(record, file_stat)
        if why:
            raise _refusal(record.path, why)

    def check(self, pids: Mapping[int, int]) -> None:
        """Check that the files which criu has opened for the restored processes are those whose paths were
        checked before criu started, and raise `FilesDifferError` if not.

        :param pids: maps each process's pid in criu's images to its pid in this process's pid namespace.
        """
        has_paths_to_check = self._redirectable_paths or self._recheck_access_paths or self._watches
        if not has_paths_to_check:
            return

        links_to_recheck: dict[_FileUse, Path] = {}
        inotify_fdinfos: dict[int, str] = {}
        for ns_pid, pid in pids.items():
            if not images.has_memory(self._folder, ns_pid):
                continue
            for file_id, name in self._links(ns_pid, pid):
                if file_id in self._watches:
                    inotify_fdinfos[file_id] = procfs.fdinfo(pid, int(name.removeprefix("fd/")))
                if not self._needs_second_check(file_id):
                    continue
                link = procfs.PROC / str(pid) / name
                file_stat = link.stat()
                path = self._redirectable_paths.get(file_id)
                if path:
                    self._check_opened(file_id, path, link, file_stat)
                if file_id in self._recheck_access_paths:
                    file_key = (file_id, file_stat.st_dev, file_stat.st_ino)
                    wanted = uses.of_link(link)
                    mapped = name.startswith("map_files/")
                    # Unchanged files are skipped, because this runs in the pause of a migration. A new file,
                    # mode or ACL shows in the change time.
                    has_changed = self._checked_before.get(file_key) != (file_stat.st_ctime_ns, wanted)
                    # The first check accepts execute permission for reading. Only a mapping may rely on that.
                    may_be_execute_only = file_stat.st_mode & _ANY_EXECUTE_BIT and not mapped
                    if has_changed or may_be_execute_only:
                        links_to_recheck[(*file_key, wanted, mapped)] = link

        if links_to_recheck or inotify_fdinfos:
            self._access.call(lambda: self._check_access(links_to_recheck, inotify_fdinfos))

    def _needs_second_check(self, file_id: int) -> bool:
        return file_id in self._redirectable_paths or file_id in self._recheck_access_paths

    def _check_opened(self, file_id: int, path: str, link: Path, file_stat: os.stat_result) -> None:
        """Refuse unless the file behind a restored process's `link` in /proc is the one at `path`."""
        opened = os.readlink(link)
        if opened != path:
            raise _refusal(path, f"the path led to {opened} during the restore")
        self._check_owner(file_id, file_stat)
        file_key = (file_id, file_stat.st_dev, file_stat.st_ino)
        if isinstance(self._root, ContainerRoot) and file_key not in self._verified_in_container:
            why = self._why_not_inside(path, file_stat)
            if why:
                raise _refusal(path, why)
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
            path = self._recheck_access_paths[file_id]
            with as_ourselves():
                fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
            try:
                self._access.require(fd, path, wanted, may_run=mapped)
                if (
                    file_id in self._redirectable_paths
                    and (file_id, device, inode) not in self._checked_before
                ):
                    # The first check did not see this file. The owner must also be able to reach it by its
                    # path.
                    with self._access.hold(path, os.F_OK) as at_path:
                        if not os.path.samestat(at_path.stat, os.fstat(fd)):
                            raise _refusal(path, "the path led to another file during the restore")
            except DeniedError as denied:
                raise _refusal(path, denied) from denied
            except OSError as error:
                raise _refusal(path, f"the file can't be opened: {error.strerror}") from error
            finally:
                os.close(fd)
        for file_id, fdinfo in inotify_fdinfos.items():
            lines = list(watch_checks.misplaced_watches(self._access, fdinfo, self._watches[file_id]))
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
        if self._recheck_access_paths.get(fs.root_id, "/") != "/":
            yield fs.root_id, "root"
        if self._recheck_access_paths:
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
