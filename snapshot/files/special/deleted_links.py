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

criu calls the stored copy of a deleted file a "ghost". A "remap" is an entry in its images that points an
open file at a ghost or at a temporary link.

:func:`prepare` looks the names up before the pause, and :func:`patch_images` edits the images after the dump.
In between, :mod:`.links_file` keeps what is known.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import absolute, path_under
from cw_snapshot.snapshot.files.special import ghosts
from cw_snapshot.snapshot.files.special.link_search import InodeId, LinkedFile, find, is_still_linked
from cw_snapshot.snapshot.files.special.links_file import FIRST_COPY, LinksFile, copied_line, named_line
from cw_snapshot.snapshot.files.special.links_file import LINKS_FILE as LINKS_FILE
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root, of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, lstat_path, open_path
from cw_snapshot.snapshot.kernel.procfs import PROC, Mapping, OpenDescriptor, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import TreeProcess

_REMAP_TO_LINK = 0
_REMAP_TO_GHOST = 1
"""Two values of `remap_type`, which says in criu's images how a file that is open under a deleted name is
restored: from a temporary hard link, or from a copy of its bytes in the images
(criu/images/remap-file-path.proto).
"""
_DELETED_ON_NFS = re.compile(r"\.nfs[0-9a-f]{24}")
"""Matches the name that NFS gives to a deleted open file (criu/files-reg.c, is_sillyrename_name)."""
_MEMORY_DIVISOR = 4
"""A file whose name was deleted is copied into the snapshot only if its size is at most the available memory
divided by this.
"""


class NamelessFileError(CwError):
    """The job still has the deleted file {path} open. The take could not copy the file's content, and found
    no other hard link to the file. The job keeps running.

    Fix: run `cw-snapshot take --plan`, and follow its advice for this file.
    """

    code = "nameless-file"
    exit_code = ExitCode.ABORTED


def other_name(root: Root, deleted: str, identity: InodeId) -> str | None:
    """Find another name of a file in the folder of its deleted name. Returns an absolute path in the job's
    view, or None.

    :param root: our path to the job's file system root.
    """
    folder = str(Path(deleted).parent)
    _device, inode = identity
    with suppress(OSError), open_path(folder, root) as handle, os.scandir(handle.path) as entries:
        for entry in entries:
            if entry.inode() != inode or not _is_utf8(entry.name):
                continue
            name_stat = entry.stat(follow_symlinks=False)
            if (name_stat.st_dev, name_stat.st_ino) == identity:
                return str(Path(folder, entry.name))
    return None


def _other_name_for(pid: int, linked_file: LinkedFile) -> str | None:
    try:
        return other_name(of_process(pid), linked_file.deleted, linked_file.identity)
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
    for linked_file in find(pid, descriptors, mappings):
        if _other_name_for(pid, linked_file) is not None:
            continue
        # The job runs during this check. It may have reused the descriptor or the address for another file,
        # or deleted the file's last name.
        if not is_still_linked(linked_file):
            continue
        if not _can_be_copied(linked_file):
            finding = Finding(
                "deleted-link",
                Severity.REFUSAL,
                "the name by which a file was opened is deleted. The file has another hard link, but in "
                "another folder, where a restore could not find it",
                f"{who} {linked_file.where}",
                f"give the file a name in its old folder: {_link_command(pid, linked_file)}",
            )
            yield replace(finding, variant=linked_file.deleted)
        elif linked_file.has_descriptor:
            yield Finding(
                "deleted-link",
                Severity.WARNING,
                "the name of a file that the job reads is deleted, and the file has no other hard link in "
                "that folder: a restored job reads a copy as of the snapshot",
                f"{who} {linked_file.where}",
            )


def _can_be_copied(linked_file: LinkedFile) -> bool:
    return not linked_file.written and linked_file.size <= procfs.meminfo()["MemAvailable"] // _MEMORY_DIVISOR


def _link_command(pid: int, linked_file: LinkedFile) -> str:
    """Return a shell command, for the fix in a finding, that gives a file a new hard link in the folder of
    its deleted name. Its source and target both go through /proc/PID, because the kernel links only within
    one mount.
    """
    root = PROC / str(pid) / "root"
    target = path_under(root, linked_file.deleted)
    if exists(linked_file.deleted, root):
        _device, inode = linked_file.identity
        target = target.with_name(f"{target.name}.{inode}")
    command = f"ln -L {linked_file.path} {shlex.quote(str(target))}"
    if exists(Path(linked_file.deleted).parent, root):
        return command
    return f"mkdir -p {shlex.quote(str(target.parent))} && {command}"


def _files_of_tree(members: Iterable[TreeProcess]) -> dict[InodeId, tuple[LinkedFile, int]]:
    """Return each file that these processes hold by a deleted name, with the pid of one that holds it. A file
    counts as written if any of them can change it.
    """
    by_inode: dict[InodeId, tuple[LinkedFile, int]] = {}
    for member in members:
        with suppress(ProcessGoneError):
            for linked_file in find(member.pid, procfs.descriptors(member.pid), procfs.mappings(member.pid)):
                earlier, _pid = by_inode.get(linked_file.identity, (linked_file, member.pid))
                written = earlier.written or linked_file.written
                by_inode[linked_file.identity] = (replace(earlier, written=written), member.pid)
    return by_inode


def prepare(folder: Path, members: Iterable[TreeProcess]) -> None:
    """Before the pause, find the remaining name of each file that the job holds by a deleted name. Copy the
    read-only files for which none is found into criu's images.

    :param folder: where criu's images will be.
    """
    by_inode = _files_of_tree(members)
    number = FIRST_COPY
    with (folder / LINKS_FILE).open("w", encoding="utf-8") as links_file:
        for identity, (linked_file, pid) in by_inode.items():
            name = _other_name_for(pid, linked_file)
            if name is not None:
                links_file.write(named_line(identity, name, written=linked_file.written))
            elif not linked_file.written:
                number += 1
                with suppress(FileNotFoundError):  # the process has exited, or closed it
                    _copy(folder, number, linked_file.path, identity)
                    links_file.write(copied_line(linked_file, number))


def _copy(folder: Path, number: int, file: Path, identity: InodeId) -> None:
    """Copy a deleted file into criu's images, after checking that the path `file` still leads to the device
    and inode in `identity`. Otherwise the job's user could redirect that path, and have us copy a file that
    only root may read.
    """
    fd = os.open(file, os.O_PATH | os.O_CLOEXEC)
    try:
        file_stat = os.fstat(fd)
        if (file_stat.st_dev, file_stat.st_ino) != identity or not stat.S_ISREG(file_stat.st_mode):
            raise FileNotFoundError(f"{file} has been replaced")
        ghosts.write_image(folder, number, PROC / "self/fd" / str(fd))
    finally:
        os.close(fd)


def patch_images(folder: Path, root: Root, members: Sequence[TreeProcess] = ()) -> list[Finding]:
    """In criu's images, give each file that the job holds by a deleted name its remaining name, or a copy, in
    place of the temporary hard link that criu has recorded. Call it while the job is stopped.

    :param folder: criu's images.
    :param root: our path to the job's file system root.
    :param members: the stopped processes, for files that they have opened or changed since :func:`prepare`.
    :returns: always an empty list.
    :raises NamelessFileError: a file has no reachable name, and the job can change it.
    """
    remap_image = folder / "remap-fpath.img"
    if not remap_image.exists():
        return []
    remaps = images.load(remap_image, "remap_file_path", "remap_file_path_entry")
    link_remaps = {entry.orig_id: entry for entry in remaps if entry.remap_type == _REMAP_TO_LINK}
    if not link_remaps:
        return []
    links_file = LinksFile(folder)
    files = images.load(folder / "files.img", "fdinfo", "file_entry")
    for file in files:
        remap = link_remaps.get(file.id)
        if remap is None:
            continue
        # The version is the file's device, inode, size and mtime. If our library has noted none, (0, 0)
        # matches no file.
        version = links_file.links.get(remap.remap_id, (0, 0))
        device, inode, *_ = version
        identity = (device, inode)
        deleted = absolute(file.reg.name)
        is_on_nfs = _DELETED_ON_NFS.fullmatch(Path(deleted).name) is not None
        if not is_on_nfs:
            name = _choose_name(links_file, root, deleted, identity)
            if name:
                file.reg.name = name
                continue

        # The file has no name that lasts, so it is restored from a copy.
        if version not in links_file.copies:
            if is_on_nfs:
                links_file.copies[version] = _copy_nfs_file(folder, links_file, root, deleted, identity)
            else:
                links_file.copies[version] = _copy_in_pause(folder, links_file, members, deleted, identity)
        remap.remap_type = _REMAP_TO_GHOST
        remap.remap_id = links_file.copies[version]

    # Drop criu's entries for the temporary links, which were never created.
    link_ids = set(links_file.links)
    images.store(folder / "files.img", [file for file in files if file.id not in link_ids])
    images.store(remap_image, [entry for entry in remaps if entry.remap_type != _REMAP_TO_LINK])
    return []


def _copy_in_pause(
    folder: Path, links_file: LinksFile, members: Sequence[TreeProcess], deleted: str, identity: InodeId
) -> int:
    """Copy a file that was opened or changed after :func:`prepare`, and return the copy's number."""
    uses = []
    for member in members:
        linked_files = find(member.pid, procfs.descriptors(member.pid), procfs.mappings(member.pid))
        uses += [file for file in linked_files if file.identity == identity]
    if not uses or not all(map(_can_be_copied, uses)):
        raise NamelessFileError(path=deleted)
    number = links_file.next_copy()
    _copy(folder, number, uses[0].path, identity)
    return number


def _copy_nfs_file(folder: Path, links_file: LinksFile, root: Root, deleted: str, identity: InodeId) -> int:
    number = links_file.next_copy()
    try:
        with open_path(deleted, root) as handle:
            _copy(folder, number, handle.path, identity)
    except OSError as error:  # NFS may treat root as the user "nobody"
        raise NamelessFileError(path=deleted, evidence=[str(error)]) from error
    return number


def _choose_name(links_file: LinksFile, root: Root, deleted: str, identity: InodeId) -> str | None:
    """Return a file's remaining name: the one from before the pause if it is still right, or else another."""
    name = links_file.names.get(identity)
    if name is not None:
        with suppress(OSError):
            name_stat = lstat_path(name, root)
            if (name_stat.st_dev, name_stat.st_ino) == identity:
                return name
    name = other_name(root, deleted, identity)
    if name is not None:
        links_file.names[identity] = name  # the job's other descriptors of the file get the same name
    return name


def written_paths(folder: Path) -> set[str]:
    """Return the remaining names of the files that the job holds by a deleted name and can write, as
    :func:`prepare` found them before the pause.
    """
    return LinksFile(folder).written
