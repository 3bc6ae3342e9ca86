"""Has criu recreate a job's unix sockets and deleted files as the job's owner, not as root.

Our library in criu switches to the owner's credentials for these system calls
(native/criu_cow/restore/as_user.c). This module adapts criu's images to what that user can create. A job may
hold a deleted file that its owner can't recreate, such as a system library that was updated. That file is
recreated in another folder, which does no harm because it is deleted again at once.

In criu's images, a "ghost" is the copy of a deleted file.
"""

from __future__ import annotations

import os
import secrets
import shutil
import stat
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.records import FileRecord, absolute
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.special import ghosts
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as, check_access
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, open_path, resolve
from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.network.unix.peer_images import EXTERNAL

_INSTRUCTIONS = "as-user"
_CAP_CHOWN = 1 << 0
"""The bit of CAP_CHOWN (linux/capability.h)."""
_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")


class CriuStayedRootError(CwError):
    """criu recreated the job's sockets and deleted files as root, but the job's user must own them. Nothing
    of the job runs.

    Fix: install the criu of cw-snapshot's bundle with `cw-snapshot setup-criu`, and restore again. A
    statically linked criu causes this error, because it does not load cw-snapshot's libraries.
    """

    code = "criu-stayed-root"
    exit_code = ExitCode.REFUSED


def _require_writable_folder(path: str | Path, root: Root) -> None:
    with open_path(path, root) as folder:
        check_access(folder.fd, os.W_OK | os.X_OK)


def refusals(places: Iterable[RequiredPath], access: OwnerAccess) -> list[FileDecision]:
    """Return a refusal for each of the job's unix sockets whose path the job's owner may not create. Nothing
    is changed.
    """
    sockets = [place.path for place in places if place.need is PathKind.SOCKET]
    if not sockets:
        return []
    reasons = access.call(lambda: [access.why_cannot_create(path) for path in sockets])
    return [
        FileDecision(FileRecord(id=0, path=path, flags=0, pos=0, size=0, mode=0), FileAction.REFUSE, why)
        for path, why in zip(sockets, reasons, strict=True)
        if why
    ]


def folders(folder: Path, uid: int) -> list[str]:
    """Return the folders in which a restore of criu's images in `folder` will bind a unix socket, or recreate
    a deleted file that belongs to user `uid`.
    """
    ghost_ids = ghosts.ghost_ids(folder)
    paths = []
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        if entry.id in ghost_ids and ghosts.read_header(folder, ghost_ids[entry.id]).uid == uid:
            paths.append(Path(absolute(entry.reg.name)))
        elif entry.usk.HasField("file_perms") and not entry.usk.uflags & EXTERNAL:
            paths.append(Path("/", os.fsdecode(entry.usk.name_dir), diag.path_of(entry.usk.name)))
    return sorted({str(path.parent) for path in paths})


class RecreatedFiles:
    """Prepares one restore so that criu creates sockets and deleted files as the job's owner. Call the
    methods in the order they are defined.

    :param folder: criu's images.
    :param own: a folder on a disk that belongs to root. Deleted files that the owner can't recreate go below
        it.
    """

    def __init__(self, folder: Path, access: OwnerAccess, own: Path) -> None:
        self._folder = folder
        self._root = access.root
        self._who = access.who
        """The owner's credentials; None if the restore keeps root's rights and nothing needs adapting."""
        self._fallback_name = f"cw-deleted.{secrets.token_hex(8)}"
        """The name of the temporary folder in which criu recreates, as root, the deleted files that the job's
        owner can't recreate. It is random, so that a forged snapshot can't name a path below it and have that
        created as root.
        """
        self._fallback_folder = (
            None if isinstance(self._root, ContainerRoot) else own.resolve() / self._fallback_name
        )
        """That folder's path on the host; None in a container, where criu sees no folder of ours."""

    def adapt_images(self) -> None:
        """Edit the job's unix sockets and deleted files in criu's images so that the job's owner can create
        them: replace any uid, gid, mode or path that this user could not set.
        """
        who = self._who
        if who is None:
            return
        entries = images.load(self._folder / "files.img", "fdinfo", "file_entry")
        for entry in entries:
            if entry.usk.HasField("file_perms"):
                _assign_owner(entry.usk.file_perms, who)
        ghost_ids = ghosts.ghost_ids(self._folder)
        regs_by_ghost: dict[int, list[Any]] = {}
        for entry in entries:
            if entry.id in ghost_ids and entry.HasField("reg"):
                regs_by_ghost.setdefault(ghost_ids[entry.id], []).append(entry.reg)
        for ghost_id, regs in regs_by_ghost.items():
            self._adapt_ghost(ghost_id, regs, who)
        images.store(self._folder / "files.img", entries)

    def _adapt_ghost(self, ghost_id: int, regs: list[Any], who: Credentials) -> None:
        """Change a deleted file's owner, mode or path in criu's images so that the restore can recreate it.
        All its names (`regs`) change together, because criu links them to one file. There are three cases:

        - The job's owner can recreate the file as it was: it stays in its folder.
        - Otherwise, on the host: root recreates it in the fallback folder.
        - Otherwise, in a container: it becomes the owner's, and moves to a temporary folder if need be.
        """
        ghost = ghosts.read_header(self._folder, ghost_id)
        original_header = ghost.SerializeToString()
        _assign_owner(ghost, who)
        keeps_ownership = ghost.SerializeToString() == original_header
        paths = [self._creatable_path(absolute(reg.name), who, stat.S_ISDIR(ghost.mode)) for reg in regs]

        owner_can_recreate = keeps_ownership and all(paths)
        if self._fallback_folder and not owner_can_recreate:
            # Root recreates the file, with its original owner and mode, where no user can reach it.
            self._fallback_folder.mkdir(0o700, exist_ok=True)
            for reg in regs:
                parent = self._fallback_folder / str(reg.id)
                parent.mkdir(0o700)
                reg.name = str(parent / _as_utf8(Path(absolute(reg.name)).name))
            return

        if not all(paths):  # in a container criu sees no folder of ours, so try the container's /tmp
            folder = self._usable_temporary_folder(who)
            if folder:
                paths = [f"{folder}/{self._fallback_name}.{reg.id}" for reg in regs]
                ghost.mode &= ~(stat.S_IRWXG | stat.S_IRWXO)  # other users can enter that folder

        header_changed = ghost.SerializeToString() != original_header
        for reg, new_path in zip(regs, paths, strict=True):
            if new_path and new_path == _as_utf8(new_path):
                reg.name = new_path
            if header_changed:
                # criu would compare the recreated file's mode with this one.
                reg.ClearField("mode")
        if header_changed:
            ghosts.replace_header(self._folder, ghost_id, ghost)

    def _usable_temporary_folder(self, who: Credentials) -> str:
        """Return the first temporary folder in which the job's owner can create a file; "" if none."""
        for folder in _TEMPORARY_FOLDERS:
            if self._creatable_path(f"{folder}/{self._fallback_name}", who, is_folder=False):
                return folder
        return ""

    def _creatable_path(self, name: str, who: Credentials, is_folder: bool) -> str:
        """Return the path at which the job's owner (`who`) can recreate the deleted file `name`; "" if they
        can't. Symbolic links that belong to root are resolved in it, since criu follows no links in a user's
        restore.
        """
        parent = ghosts.nearest_folder(Path(name), self._root)
        try:
            call_as(who, partial(_require_writable_folder, parent, self._root))
            if is_folder and exists(name, self._root):  # criu would use the existing folder, and remove it
                return ""
            return str(Path(resolve(parent, self._root), Path(name).relative_to(parent)))
        except OSError:
            return ""

    def write_instructions(self) -> None:
        """Write the file that tells our library in criu which paths to create as the owner. Call it after the
        last change to the images.
        """
        instructions = self._folder / _INSTRUCTIONS
        instructions.unlink(missing_ok=True)
        who = self._who
        if who is None:
            return
        deleted_ids = images.remapped(self._folder)
        # Each field ends with a NUL: the credentials, the fallback folder, and then the paths.
        credential_numbers = (who.uid, who.gid, who.capabilities, *who.groups)
        fields = [" ".join(map(str, credential_numbers)), self._fallback_folder or ""]
        for entry in images.load(self._folder / "files.img", "fdinfo", "file_entry"):
            if entry.id in deleted_ids and entry.HasField("reg"):
                fields.append(entry.reg.name)
                continue
            socket_path = entry.usk.name.partition(b"\0")[0]  # empty for an abstract or unbound socket
            if socket_path:
                fields.append(socket_path)
        instructions.write_bytes(b"".join(os.fsencode(field) + b"\0" for field in fields))

    def confirm(self) -> None:
        """Raise :class:`CriuStayedRootError` if criu has not read our list of the paths to create as the
        job's owner. Call it when criu has created the tasks, before any of them runs.
        """
        # Our library deletes the file when it reads it.
        if (self._folder / _INSTRUCTIONS).exists():
            raise CriuStayedRootError

    def remove(self) -> None:
        """Remove the temporary folder in which criu recreated those of the job's deleted files that the owner
        could not create in their own folders. Call it after criu has exited.
        """
        if self._fallback_folder:
            with suppress(OSError):
                shutil.rmtree(self._fallback_folder)


def _assign_owner(perms: Any, who: Credentials) -> None:
    """In criu's entry for a socket or deleted file (`perms`), replace a uid or gid that user `who` could not
    chown the file to with that user's own. If the group is replaced, it gets only the permissions of
    "others", so that nobody gains access.
    """
    if who.capabilities & _CAP_CHOWN:
        return
    if perms.uid != who.uid:
        perms.uid = who.uid
        perms.mode &= ~stat.S_ISUID
    if perms.gid not in (who.gid, *who.groups):
        perms.gid = who.gid
        others_bits_as_group = (perms.mode & stat.S_IRWXO) << 3
        perms.mode &= ~(stat.S_ISGID | stat.S_IRWXG)
        perms.mode |= others_bits_as_group


def _as_utf8(name: str) -> str:
    """Replace the bytes of a name that are not UTF-8, because we can't write those into criu's images."""
    return os.fsencode(name).decode(errors="replace")
