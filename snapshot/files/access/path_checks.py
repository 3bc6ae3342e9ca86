"""Checks the paths in criu's images just before criu starts a restore.

It notes what the second check (:mod:`.opened_files`) must verify:

- for a path that a user could redirect, that criu has opened the file at that very path;
- for such a path, and for every path in a "sandbox" (a container that an ordinary user has created), that the
  owner may open the file which criu got;
- for an inotify watch on such a path, that the watch is on the right file.

`access.who` has the owner's credentials. It is None if the restore keeps root's rights, and then permissions
and watches are not checked.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.access import access_modes as uses
from cw_snapshot.snapshot.files.access.owner import DeniedError, OwnerAccess
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, FileRecord, absolute
from cw_snapshot.snapshot.files.restore.comparison import FilesDifferError, why_wrong_owner
from cw_snapshot.snapshot.files.special.watches import SUBSTITUTE_PREFIX
from cw_snapshot.snapshot.files.take.required_paths import PathKind, from_images
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError

_TERMINALS = ("/dev/pts/", "/dev/ptmx")
_LINK_ITSELF = os.O_PATH | os.O_NOFOLLOW
"""With both flags, open(2) returns a descriptor of a symbolic link itself, not of its target."""
_NO_WATCH = 0
"""A watch number (wd) that matches no watch."""

FileKey = tuple[int, int, int]
"""criu's file id, the device and the inode."""


def path_refusal(path: str, why: object) -> FilesDifferError:
    return FilesDifferError(count=1, evidence=[f"{path}: {why}"])


class PathCheck:
    """The check of the images in `folder`. :meth:`run` fills the public attributes."""

    def __init__(self, folder: Path, records: Iterable[FileRecord], access: OwnerAccess) -> None:
        self._root = access.root
        self._access = access
        self._folder = folder
        self._records = {record.id: record for record in records}
        self.redirectable_paths: dict[int, str] = {}
        """The paths that a user could point at another file during the restore, by criu's file id. Symbolic
        links that belong to root are resolved.
        """
        self.recheck_access_paths: dict[int, str] = {}
        """The paths of the files whose permissions are checked again after criu has opened them, by criu's
        file id.
        """
        self.checked_before: dict[FileKey, tuple[int, int]] = {}
        """What we saw of each file that the job's owner could open before criu started: maps (criu's file id,
        device, inode) to (ctime, granted bits of access(2)). If both are the same after criu has opened the
        file, its permissions usually need no second check.
        """
        self.watches: dict[int, dict[int, str]] = {}
        """The paths of the watches to check again, by criu's id of the inotify descriptor and then by wd."""

    def run(self, entries: list[Any]) -> None:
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
                self.recheck_access_paths[entry.id] = path
            if path.startswith(KERNEL_FS_PREFIXES):
                continue
            if entry.id in deleted_ids:
                # criu recreates a deleted file in its old folder.
                self._check_and_note(str(Path(path).parent))
            elif entry.id in created_ids:  # a terminal
                path_to_recheck = self._check_and_note(path)
                if path_to_recheck:
                    self.redirectable_paths[entry.id] = path_to_recheck
            else:
                existing_files.append(entry.reg)

        for required in from_images(folder, self._root):
            if required.need is PathKind.SOCKET:
                self._check_and_note(required.path)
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
                parent = self._check_and_note(str(Path(path).parent), wanted=os.X_OK, always=True)
                if parent:
                    self.redirectable_paths[reg.id] = str(Path(parent, Path(path).name))
                    self.recheck_access_paths.pop(reg.id, None)  # a link has no permissions
                continue
            wanted = uses.of_record(record) if record and record.mapped else uses.of_entry(reg, working_ids)
            path_to_recheck = self._check_and_note(path, reg.id, wanted)
            if path_to_recheck:
                self.redirectable_paths[reg.id] = path_to_recheck
                if self._access.who:
                    self.recheck_access_paths[reg.id] = path
        for file_id, wd, path in watches:
            path_to_recheck = self._check_and_note(path, wanted=os.R_OK)
            if path_to_recheck:
                self.watches.setdefault(file_id, {})[wd] = path

    def _check_and_note(
        self, path: str, file_id: int = 0, wanted: int = os.F_OK, *, always: bool = False
    ) -> str:
        """Raise `FilesDifferError` unless the job's owner may open a path with the `wanted` access. Returns
        the resolved path if it must be checked again after criu has opened it, because a user could redirect
        it meanwhile, or if `always`; else "". What it saw of the file is noted in `checked_before`.

        :param file_id: criu's id of the file; 0 if the path has no file record to compare its owner with.
        """
        try:
            with self._access.hold(path, wanted, may_run=True) as handle:
                self.check_owner(file_id, handle.stat)
                file_key = (file_id, handle.stat.st_dev, handle.stat.st_ino)
                self.checked_before[file_key] = (handle.stat.st_ctime_ns, wanted)
                if isinstance(self._root, ContainerRoot):
                    # In a container no path counts as safe from redirection, except a terminal's.
                    return "" if path.startswith(_TERMINALS) else path
                # A path is `exposed` if a user other than root can write to a folder on it.
                needs_recheck = always or handle.exposed or self._is_execute_only(handle.fd, path, wanted)
                return os.readlink(handle.path) if needs_recheck else ""
        except DeniedError as denied:
            raise path_refusal(path, denied) from denied
        except ForeignLinkError as error:
            raise path_refusal(path, error.strerror) from error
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

    def check_owner(self, file_id: int, file_stat: os.stat_result) -> None:
        record = self._records.get(file_id)
        if not record:
            return
        why = why_wrong_owner(record, file_stat)
        if why:
            raise path_refusal(record.path, why)
