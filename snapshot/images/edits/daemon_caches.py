"""Leaving the caches of SSSD and nscd out of a snapshot. Every process that looks up a user or a host maps
them read-only.

Their content belongs to one node and one instant, and nscd's are often deleted, or on a mount that the job
can't see. So criu is told to leave them out, and the images get a memfd of the same size instead. It reads as
a stale cache: the client library drops it, and asks the daemon of the node where it runs by then.
"""

from __future__ import annotations

import json
import os
import re
import stat
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.snapshot.memory import family_images

_OF_SSSD = tuple(f"/var/lib/sss/mc/{name}" for name in ("passwd", "group", "initgroups", "sid"))
_OF_NSCD = re.compile(
    r"(/var/(cache|db|lib)|(/var)?/run)/nscd/(passwd|group|hosts|services|netgroup|db\w{6})"
)
_STALE_NSCD = struct.pack("=8xi28xi", 0x7FFFFFFF, 1)
"""The header that we give to the stand-in for an nscd cache file in a snapshot, so that the restored job's
glibc treats the cache as outdated (database_pers_head in nscd/nscd-client.h).

It shows no running daemon and a timestamp of 0, so the next name look-up asks nscd for a new cache
(nscd/nscd_helper.c, __nscd_get_map_ref). Its field `gc_cycle` differs from the real cache's, so a look-up
that was under way at the take starts over. Its field `module` is 1, because that look-up may first divide by
it. SSSD's caches need no header: its clients reject zeros as a header or record
(src/sss_client/nss_mc_common.c).
"""

_RECORD_FILE = "daemon-caches"
_MEMFD_MAGIC = 0x48453499
_PAGEMAP_MAGIC = 0x56084025
_SEAL_SEAL = 1


def is_cache(path: str) -> bool:
    """Return whether a path, as /proc shows it, is a cache of SSSD or nscd."""
    path = path.removesuffix(" (deleted)")
    return path in _OF_SSSD or _OF_NSCD.fullmatch(path) is not None


def prepare(folder: Path, members: Sequence[TreeProcess]) -> None:
    """Record the cache files of SSSD and nscd that a tree maps read-only, so that the dump can leave them
    out. Call it before the pause.

    :param folder: where criu's images will be.
    """
    caches: dict[str, tuple[str, int]] = {}
    written_paths = set()

    def add(path: str, link: Path) -> None:
        key, file_stat = _identify(link)
        if stat.S_ISREG(file_stat.st_mode):
            caches[key] = path, file_stat.st_size

    for member in members:
        with suppress(procfs.ProcessGoneError):
            for path, link in _links(member.pid):
                with suppress(OSError):  # dropped meanwhile
                    add(path, link)
                    if link.lstat().st_mode & stat.S_IWUSR:  # the daemon itself is part of the job
                        written_paths.add(path)
    for path in _OF_SSSD:  # a process may still map one before the pause begins
        with suppress(OSError, procfs.ProcessGoneError), open_path(path, of_process(members[0].pid)) as file:
            add(path, file.path)
    caches = {key: (path, size) for key, (path, size) in caches.items() if path not in written_paths}
    if caches:
        (folder / _RECORD_FILE).write_text(json.dumps(caches))


def _recorded_caches(folder: Path) -> dict[str, tuple[str, int]]:
    """Return the path and size of each cache that :func:`prepare` has found, by criu's name for the file."""
    record_file = folder / _RECORD_FILE
    return dict(json.loads(record_file.read_text())) if record_file.exists() else {}


def external(folder: Path) -> list[str]:
    """Return the SSSD and nscd cache files that :func:`prepare` has recorded, as values for criu's option
    `external`, which leaves them out of the dump.
    """
    return list(_recorded_caches(folder))


def _links(pid: int) -> Iterator[tuple[str, Path]]:
    """Yield the path and the /proc/PID/map_files link of each SSSD or nscd cache file that a process maps.

    Open descriptors of these files need no separate search: an SSSD client maps the file that it has opened,
    so both have the same mount id and inode, by which criu identifies a file.
    """
    for mapping in procfs.mappings(pid):
        if not mapping.private and is_cache(mapping.name):
            yield mapping.name, procfs.PROC / str(pid) / "map_files" / f"{mapping.start:x}-{mapping.end:x}"


def _identify(link: Path) -> tuple[str, os.stat_result]:
    """Return the name `file[MOUNT_ID:INODE]` by which criu can be told to leave the file behind `link` out of
    a dump (criu/files-reg.c, dump_one_reg_file), and the file's stat.
    """
    fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
    try:
        file_stat = os.fstat(fd)
        return f"file[{procfs.mount_id(fd):x}:{file_stat.st_ino:x}]", file_stat
    finally:
        os.close(fd)


def replace_with_stale(folder: Path) -> None:
    """After the dump, replace the SSSD and nscd cache files in criu's images with memfds that read as
    outdated caches, so that a restored job asks its own node's daemon.
    """
    caches = _recorded_caches(folder)
    if not caches:
        return
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    inodes: dict[str, int] = {}
    replaced = set()
    for entry in entries:
        reg = entry.reg
        if reg.ext and reg.name in caches:
            path, size = caches[reg.name]
            if reg.name not in inodes:
                inodes[reg.name] = _add_memfd(folder, path, max(size, reg.size))
            memfd = entry.memfd
            memfd.id = entry.id
            memfd.flags = reg.flags & ~os.O_NOFOLLOW
            memfd.pos = reg.pos
            memfd.inode_id = inodes[reg.name]
            memfd.fown.CopyFrom(reg.fown)
            entry.type = images.FD_MEMFD
            entry.ClearField("reg")
            replaced.add(entry.id)
    if not replaced:
        return
    images.store(folder / "files.img", entries)
    images.set_descriptor_type(folder, replaced, images.FD_MEMFD)

    # Mark the mappings of these files too. For a mapped file, `shmid` is criu's file id.
    for pid, mm in images.memory_maps(folder).items():
        file_backed = images.VMA_FILE_SHARED | images.VMA_FILE_PRIVATE
        mapped = [vma for vma in mm.vmas if vma.shmid in replaced and vma.status & file_backed]
        if mapped:
            for vma in mapped:
                vma.status |= images.VMA_MEMFD
                vma.fdflags &= ~os.O_NOFOLLOW
            images.store(folder / f"mm-{pid}.img", [mm])


def _add_memfd(folder: Path, path: str, size: int) -> int:
    """Add to criu's images a memfd that reads as an outdated SSSD or nscd cache (criu/memfd.c,
    dump_memfd_inode). Returns the id of its inode.
    """
    table = folder / "memfd.img"
    inodes: list[Any] = images.load(table, "memfd", "memfd_inode_entry") if table.exists() else []
    inode_id = 1 + max((inode.inode_id for inode in inodes), default=0)
    # The memfd's content needs two more images, with numbers that criu has not used.
    shmem_id = next(
        number for number in range(1, 1 << 32) if not (folder / f"pagemap-shmem-{number}.img").exists()
    )
    pages_id = next(
        number for number in range(1 << 30, 1 << 32) if not (folder / f"pages-{number}.img").exists()
    )
    inode = images.message("memfd", "memfd_inode_entry")(
        name=f"stale {path.removesuffix(' (deleted)')}",
        uid=0,
        gid=0,
        mode=stat.S_IFREG | 0o444,
        size=size,
        shmid=shmem_id,
        seals=_SEAL_SEAL,
        inode_id=inode_id,
    )
    images.create(table, _MEMFD_MAGIC, [*inodes, inode])
    head = images.message("pagemap", "pagemap_head")(pages_id=pages_id)
    first_page = family_images.pagemap_entry(0, procfs.PAGE_SIZE, family_images.PE_PRESENT)
    images.create(folder / f"pagemap-shmem-{shmem_id}.img", _PAGEMAP_MAGIC, [head, first_page])
    header = _STALE_NSCD if "/nscd/" in path else b""
    (folder / f"pages-{pages_id}.img").write_bytes(header.ljust(procfs.PAGE_SIZE, b"\0"))
    return inode_id
