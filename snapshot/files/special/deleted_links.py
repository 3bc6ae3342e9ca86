"""Handles files that are open under a deleted name but still have another name (hard link).

glibc makes every named semaphore this way (sysdeps/pthread/sem_open.c): it creates sem.XXXXXX, links it to
sem.NAME and deletes the first name, which /proc keeps showing. Programs that replace files atomically do the
same, as do package managers that link their files out of a cache.

criu would record such a file by a temporary hard link, `link_remap.N`, which is gone when the job resumes.
Our library in criu creates no link, and notes which file it was meant for
(native/criu_cow/dump_fixes/unlinked_files.c). This module then writes into criu's images the name that the
file still has in the same folder. If it has none there and the job only reads it, the snapshot stores its
bytes like those of a deleted file.

On NFS a deleted file has a name (.nfsXXXX) as long as it is open, by which criu would link it. Its bytes are
stored too, but are copied in the pause: the job may write it.

We look the names up before the pause and list them in the file `links` next to the images, one per line:

    named DEV INO WRITTEN PATH      the name that stays, in JSON; WRITTEN is 1 if the job can change the file
    copied DEV INO SIZE MTIME GHOST its bytes are in criu's image of deleted file number GHOST
    link N DEV INO SIZE MTIME       from our library in criu: link_remap.N was meant for this file
"""

from __future__ import annotations

import json
import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import O_ACCMODE
from cw_snapshot.snapshot.files.records import absolute, path_under
from cw_snapshot.snapshot.files.special import ghosts
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root, of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, lstat_path, open_path
from cw_snapshot.snapshot.kernel.procfs import PROC, Mapping, OpenDescriptor, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import TreeProcess

LINKS_FILE = "links"
_DELETED = " (deleted)"
_LINKED, _GHOST = 0, 1
"""Two values of `remap_type`, which says in criu's images how a file that is open under a deleted name is
restored: from a temporary hard link, or from a copy of its bytes in the images
(criu/images/remap-file-path.proto).
"""
_DELETED_ON_NFS = re.compile(r"\.nfs[0-9a-f]{24}")
"""Matches the name that NFS gives to a deleted open file (criu/files-reg.c, is_sillyrename_name)."""
_FIRST_COPY = 1 << 16
"""The number above which we number the copies of deleted files that we add to criu's images. criu numbers its
own copies from 1, so the two don't collide.
"""
_MEMORY_DIVISOR = 4
"""A file whose name was deleted is copied into the snapshot only if its size is at most the available memory
divided by this.
"""

InodeId = tuple[int, int]
"""A file's device and inode number."""


class NamelessFileError(CwError):
    """The job still has the deleted file {path} open. The take could not copy the file's content, and found
    no other hard link to the file. The job keeps running.

    Fix: run `cw-snapshot take --plan`, and follow its advice for this file.
    """

    code = "nameless-file"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class LinkedFile:
    """A file that a process has open or mapped by a name that has been deleted, while another hard link to
    the file still exists.
    """

    identity: InodeId
    deleted: str
    """The deleted name, as an absolute path in the process's view."""
    where: str
    """How the process holds the file, for messages: `fd 3 -> …` or `mapping …`."""
    path: Path
    """A path in /proc/PID (`fd/N` or `map_files/RANGE`) by which we can open the file."""
    size: int
    mtime_ns: int
    written: bool
    """Whether the process can change the file."""
    read: bool
    """Whether the process has a descriptor of the file, not just a mapping. If so, preflight warns when a
    restore would give it a copy, in which it would not see other processes' changes.
    """


def find(pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]) -> list[LinkedFile]:
    """Return the files that a running process holds by a deleted name and that have another name, each one
    once.
    """
    base = PROC / str(pid)
    found: dict[InodeId, LinkedFile] = {}

    def add(name: str, where: str, path: Path, written: bool, read: bool) -> None:
        seen = path.stat()
        if stat.S_ISREG(seen.st_mode) and seen.st_nlink and not _has_literal_name(pid, name, seen):
            identity = seen.st_dev, seen.st_ino
            one = LinkedFile(
                identity,
                name.removesuffix(_DELETED),
                where,
                path,
                seen.st_size,
                seen.st_mtime_ns,
                written,
                read,
            )
            before = found.get(identity, one)
            found[identity] = replace(before, written=before.written or written, read=before.read or read)

    for d in descriptors:
        if _is_deleted(d.target):
            with suppress(OSError, ValueError, IndexError):  # closed meanwhile
                info = (base / "fdinfo" / str(d.fd)).read_text()
                writes = int(info.partition("flags:")[2].split()[0], 8) & O_ACCMODE != os.O_RDONLY
                add(d.target, f"fd {d.fd} -> {d.target}", base / "fd" / str(d.fd), writes, True)
    for m in mappings:
        if m.inode and _is_deleted(m.name):
            with suppress(OSError):
                path = base / "map_files" / f"{m.start:x}-{m.end:x}"
                add(m.name, f"mapping {m.name}", path, not m.private and "w" in m.perms, False)
    return list(found.values())


def _is_deleted(name: str) -> bool:
    return name.startswith("/") and name.endswith(_DELETED)


def _has_literal_name(pid: int, name: str, seen: os.stat_result) -> bool:
    """Return whether a path from /proc that ends in " (deleted)" is really the file's name, and the suffix
    was not added by the kernel to mark a deleted file.
    """
    try:
        now = lstat_path(name, of_process(pid))
    except (OSError, ProcessGoneError):
        return False
    return (now.st_dev, now.st_ino) == (seen.st_dev, seen.st_ino)


def other_name(root: Root, deleted: str, identity: InodeId) -> str | None:
    """Find another name of a file in the folder of its deleted name. Returns an absolute path in the job's
    view, or None.

    :param root: our path to the job's file system root.
    """
    folder = str(Path(deleted).parent)
    with suppress(OSError), open_path(folder, root) as held, os.scandir(held.path) as entries:
        for entry in entries:
            if entry.inode() != identity[1] or not _is_utf8(entry.name):
                continue
            now = entry.stat(follow_symlinks=False)
            if (now.st_dev, now.st_ino) == identity:
                return str(Path(folder, entry.name))
    return None


def _other_name_for(pid: int, one: LinkedFile) -> str | None:
    try:
        return other_name(of_process(pid), one.deleted, one.identity)
    except (OSError, ProcessGoneError):
        return None


def _is_utf8(name: str) -> bool:
    try:
        name.encode()
    except UnicodeEncodeError:  # os.fsdecode's stand-in for what is not UTF-8
        return False
    return True


def findings(
    who: str, pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]
) -> Iterator[Finding]:
    """Yield a finding for each file that a process holds by a deleted name, and whose other hard links are
    all in other folders, where we can't find them. It is a refusal if the snapshot can't store a copy
    instead, and a warning if a descriptor would be restored on that copy.
    """
    for one in find(pid, descriptors, mappings):
        if _other_name_for(pid, one) is not None:
            continue
        if not _can_be_copied(one):
            yield Finding(
                "deleted-link",
                Severity.REFUSAL,
                "the name by which a file was opened is deleted. The file has another hard link, but in "
                "another folder, where a restore could not find it",
                f"{who} {one.where}",
                f"give the file a name in its old folder: {_link_command(pid, one)}",
            )
        elif one.read:
            yield Finding(
                "deleted-link",
                Severity.WARNING,
                "the name of a file that the job reads is deleted, and the file has no other hard link in "
                "that folder: a restored job reads a copy as of the snapshot",
                f"{who} {one.where}",
            )


def _can_be_copied(one: LinkedFile) -> bool:
    return not one.written and one.size <= procfs.meminfo()["MemAvailable"] // _MEMORY_DIVISOR


def _link_command(pid: int, one: LinkedFile) -> str:
    """Return a shell command, for the fix in a finding, that gives a file a new hard link in the folder of
    its deleted name. Its source and target both go through /proc/PID, because the kernel links only within
    one mount.
    """
    root = PROC / str(pid) / "root"
    target = path_under(root, one.deleted)
    if exists(one.deleted, root):
        target = target.with_name(f"{target.name}.{one.identity[1]}")
    command = f"ln -L {one.path} {shlex.quote(str(target))}"
    if exists(Path(one.deleted).parent, root):
        return command
    return f"mkdir -p {shlex.quote(str(target.parent))} && {command}"


def prepare(folder: Path, members: Iterable[TreeProcess]) -> None:
    """Before the pause, find the remaining name of each file that the job holds by a deleted name. Copy the
    read-only files for which none is found into criu's images.

    :param folder: where criu's images will be.
    """
    found: dict[InodeId, tuple[LinkedFile, int]] = {}
    for member in members:
        with suppress(ProcessGoneError):
            for one in find(member.pid, procfs.descriptors(member.pid), procfs.mappings(member.pid)):
                before, _ = found.get(one.identity, (one, 0))
                found[one.identity] = replace(before, written=before.written or one.written), member.pid
    number = _FIRST_COPY
    with (folder / LINKS_FILE).open("w", encoding="utf-8") as notes:
        for identity, (one, pid) in found.items():
            device, inode = identity
            name = _other_name_for(pid, one)
            if name is not None:
                notes.write(_named_line(identity, name, written=one.written))
            elif not one.written:
                number += 1
                with suppress(FileNotFoundError):  # the process has exited, or closed it
                    _copy(folder, number, one.path, identity)
                    notes.write(f"copied {device} {inode} {one.size} {one.mtime_ns} {number}\n")


def _copy(folder: Path, number: int, file: Path, identity: InodeId) -> None:
    """Copy a deleted file into criu's images, after checking that the path `file` still leads to the device
    and inode in `identity`. Otherwise the job's user could redirect that path, and have us copy a file that
    only root may read.
    """
    fd = os.open(file, os.O_PATH | os.O_CLOEXEC)
    try:
        seen = os.fstat(fd)
        if (seen.st_dev, seen.st_ino) != identity or not stat.S_ISREG(seen.st_mode):
            raise FileNotFoundError(f"{file} has been replaced")
        ghosts.write_image(folder, number, PROC / "self/fd" / str(fd))
    finally:
        os.close(fd)


def _named_line(identity: InodeId, name: str, *, written: bool) -> str:
    device, inode = identity
    return f"named {device} {inode} {written:d} {json.dumps(name)}\n"


class _LinksFile:
    """The parsed file `links` beside criu's images. For each file that the job holds by a deleted name, it
    has the remaining name or the id of a copy. :func:`prepare` and our library in criu write it.
    """

    def __init__(self, folder: Path) -> None:
        self.names: dict[InodeId, str] = {}
        self.written: set[str] = set()
        self.copies: dict[tuple[int, ...], int] = {}
        self.links: dict[int, tuple[int, ...]] = {}
        path = folder / LINKS_FILE
        for line in path.read_text(encoding="utf-8").split("\n") if path.exists() else []:
            kind, _, rest = line.partition(" ")
            if kind == "named":
                device, inode, written, text = rest.split(" ", 3)
                name = self.names[int(device), int(inode)] = json.loads(text)
                if written == "1":
                    self.written.add(name)
            elif kind == "copied":
                *file, number = map(int, rest.split())
                self.copies[tuple(file)] = number
            elif kind == "link":
                link, *file = map(int, rest.split())
                self.links[link] = tuple(file)

    def next_copy(self) -> int:
        return max(self.copies.values(), default=_FIRST_COPY) + 1


def patch_images(folder: Path, root: Root, members: Sequence[TreeProcess] = ()) -> list[Finding]:
    """In criu's images, give each file that the job holds by a deleted name its remaining name, or a copy, in
    place of the temporary hard link that criu has recorded. Call it while the job is stopped.

    :param folder: criu's images.
    :param root: our path to the job's file system root.
    :param members: the stopped processes, for files that they have opened or changed since :func:`prepare`.
    :raises NamelessFileError: a file has no reachable name, and the job can change it.
    """
    remapped = folder / "remap-fpath.img"
    if not remapped.exists():
        return []
    remaps = images.load(remapped, "remap_file_path", "remap_file_path_entry")
    linked = {entry.orig_id: entry for entry in remaps if entry.remap_type == _LINKED}
    if not linked:
        return []
    notes = _LinksFile(folder)
    files = images.load(folder / "files.img", "fdinfo", "file_entry")
    for file in files:
        remap = linked.get(file.id)
        if remap is None:
            continue
        seen = notes.links.get(remap.remap_id, (0, 0))
        deleted = absolute(file.reg.name)
        if _DELETED_ON_NFS.fullmatch(Path(deleted).name):
            if seen not in notes.copies:
                notes.copies[seen] = _copy_nfs_file(folder, notes, root, deleted, (seen[0], seen[1]))
            remap.remap_type, remap.remap_id = _GHOST, notes.copies[seen]
        elif name := _name_of(notes, root, deleted, (seen[0], seen[1])):
            file.reg.name = name
        else:
            if seen not in notes.copies:
                notes.copies[seen] = _copy_in_pause(folder, notes, members, deleted, (seen[0], seen[1]))
            remap.remap_type, remap.remap_id = _GHOST, notes.copies[seen]
    links = set(notes.links)
    images.store(folder / "files.img", [file for file in files if file.id not in links])
    images.store(remapped, [entry for entry in remaps if entry.remap_type != _LINKED])
    return []


def _copy_in_pause(
    folder: Path, notes: _LinksFile, members: Sequence[TreeProcess], file: str, identity: InodeId
) -> int:
    linked = (one for m in members for one in find(m.pid, procfs.descriptors(m.pid), procfs.mappings(m.pid)))
    held = [one for one in linked if one.identity == identity]
    if not held or not all(map(_can_be_copied, held)):
        raise NamelessFileError(path=file)
    _copy(folder, number := notes.next_copy(), held[0].path, identity)
    return number


def _copy_nfs_file(folder: Path, notes: _LinksFile, root: Root, file: str, identity: InodeId) -> int:
    number = notes.next_copy()
    try:
        with open_path(file, root) as held:
            _copy(folder, number, held.path, identity)
    except OSError as error:  # root may be nobody there
        raise NamelessFileError(path=file, evidence=[str(error)]) from error
    return number


def _name_of(notes: _LinksFile, root: Root, deleted: str, identity: InodeId) -> str | None:
    name = notes.names.get(identity)
    if name is not None:
        with suppress(OSError):
            now = lstat_path(name, root)
            if (now.st_dev, now.st_ino) == identity:
                return name
    name = other_name(root, deleted, identity)
    if name is not None:
        notes.names[identity] = name  # of all who have it open
    return name


def written_paths(folder: Path) -> set[str]:
    """Return the remaining names of the files that the job holds by a deleted name and can write, as
    :func:`prepare` found them before the pause.
    """
    return _LinksFile(folder).written
