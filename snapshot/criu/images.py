"""Reading and editing CRIU's image files with the protobuf classes that come with criu.

An image is one or two 32-bit magics, then entries of a 32-bit size and that many bytes of protobuf
(criu.org/Images). Only images whose entries carry no extra blob are read here. The magics are kept as they
are, so an edited image still matches the criu that wrote it.

pycriu's own `images.load` is not used: it turns messages into dictionaries, which is slow, and
its 4.1.1 does not run on protobuf 7.
"""

from __future__ import annotations

import importlib
import os
import re
import struct
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.criu.binary import load_pycriu

_COMMON_MAGIC = 0x54564319
_SERVICE_MAGIC = 0x55105940
_HEAD_BYTES = 1 << 16
_U32 = struct.Struct("<I")

# criu/include/image.h and images/mm.proto, vma.proto.
VMA_VDSO = 1 << 3
VMA_ANON_SHARED = 1 << 8
VMA_ANON_PRIVATE = 1 << 9
VMA_FILE_PRIVATE = 1 << 6
VMA_FILE_SHARED = 1 << 7
VMA_MEMFD = 1 << 14
VMA_VSYSCALL = 1 << 2
VMA_VVAR = 1 << 12
VMA_GUARD = 1 << 16
MAP_PRIVATE = 0x02
MAP_NORESERVE = 0x4000
MAP_ANONYMOUS = 0x20
MAP_HUGETLB = 0x40000
MAP_GROWSDOWN = 0x100
FD_REG = 1
FD_PIPE = 2
FD_MEMFD = 18
"""criu's type numbers for a descriptor of a regular file and of a memfd (criu/images/fdinfo.proto,
fd_types).
"""
_FDFLAGS_TAG = 10 << 3  # protobuf's tag of field 10, as a varint
_OPEN_FOR_WRITING = bytes([_FDFLAGS_TAG, os.O_RDWR])
"""The protobuf bytes of the field `fdflags` = O_RDWR, by which an mm image marks a mapping whose file is open
for writing. O_WRONLY can't occur: mmap needs a file that is open for reading, too.
"""

O_ACCMODE = 0o3
O_APPEND = 0o2000


class ImageDamagedError(CwError):
    """CRIU image {path} cannot be read: {why}.

    Fix: run `cw-snapshot verify` on the snapshot. If the snapshot is damaged, restore another snapshot. If
    the snapshot is intact, an incompatible criu made it: use the criu version that took the snapshot.
    """

    code = "image-damaged"
    exit_code = ExitCode.INTEGRITY
    blames = Blame.SNAPSHOT


@cache
def message(module: str, name: str) -> Any:
    """Return a protobuf class of criu's images, for example `message("mm", "mm_entry")`."""
    load_pycriu()
    return getattr(importlib.import_module(f"pycriu.images.{module}_pb2"), name)


def load_messages() -> None:
    """Import, ahead of time, the protobuf classes of the criu images that a take reads in the pause. Their
    first use costs 6 ms of CPU time, and longer if the disk is busy.
    """
    message("pstree", "pstree_entry")
    message("fdinfo", "file_entry")
    message("core", "task_kobj_ids_entry")
    message("remap_file_path", "remap_file_path_entry")
    message("mm", "mm_entry")


def load_restore_messages() -> None:
    """Import, ahead of time, the protobuf classes of the criu images that a migration's target reads in the
    pause.
    """
    load_messages()
    for module in ("core", "file_lock", "fs", "ghost_file", "inventory", "tcp_stream"):
        message(module, f"{module}_entry")


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        raise ImageDamagedError(path=path, why="it is missing") from error


def _header_size(content: bytes, path: Path) -> int:
    if len(content) < _U32.size:
        raise ImageDamagedError(path=path, why="it is empty")
    (magic,) = _U32.unpack_from(content)
    return 2 * _U32.size if magic in (_COMMON_MAGIC, _SERVICE_MAGIC) else _U32.size


def _payloads(content: bytes, path: Path) -> Iterator[bytes]:
    offset = _header_size(content, path)
    while offset < len(content):
        if offset + _U32.size > len(content):
            raise ImageDamagedError(path=path, why="the file ends inside an entry")
        (size,) = _U32.unpack_from(content, offset)
        offset += _U32.size
        if offset + size > len(content):
            raise ImageDamagedError(path=path, why="the file ends inside an entry")
        yield content[offset : offset + size]
        offset += size


def load(path: Path, module: str, name: str, *, head: str | None = None) -> list[Any]:
    """Return the entries of one of criu's image files, parsed as the protobuf message `name` of criu's .proto
    file `module`.

    `head` names the message type of the first entry where that differs (pagemap images).
    """
    return _parse(_read(path), path, module, name, head)


def _parse(content: bytes, path: Path, module: str, name: str, head: str | None = None) -> list[Any]:
    payloads = list(_payloads(content, path))
    head_type = message(module, head or name)
    entry_type = message(module, name)
    try:
        return [*map(head_type.FromString, payloads[:1]), *map(entry_type.FromString, payloads[1:])]
    except Exception as error:  # protobuf's DecodeError has moved between its releases
        raise ImageDamagedError(path=path, why=str(error)) from error


def head(path: Path, module: str, name: str) -> Any:
    """Parse and return only the first protobuf entry of a criu image file. It is for images in which raw
    bytes follow that entry, such as a TCP connection's queued data.
    """
    with path.open("rb") as image:
        payload = next(_payloads(image.read(_HEAD_BYTES), path), b"")
    try:
        return message(module, name).FromString(payload)
    except Exception as error:  # as in load()
        raise ImageDamagedError(path=path, why=str(error)) from error


def replace_head(path: Path, entry: Any) -> None:
    """Replace the first protobuf entry of a criu image file, and keep the bytes that follow that entry."""
    content = _read(path)
    begin = _header_size(content, path)
    end = begin + _U32.size + len(next(_payloads(content, path)))
    payload = entry.SerializeToString()
    path.write_bytes(content[:begin] + _U32.pack(len(payload)) + payload + content[end:])


def is_only_head(path: Path) -> bool:
    """Return whether a criu image file has nothing after its first protobuf entry, which in some images is
    only a header.
    """
    return len(list(islice(_payloads(_read(path), path), 2))) < 2


def store(path: Path, entries: Sequence[Any]) -> None:
    """Replace the entries of an existing image."""
    content = path.read_bytes()
    parts = [content[: _header_size(content, path)]]
    for entry in entries:
        payload = entry.SerializeToString()
        parts += [_U32.pack(len(payload)), payload]
    path.write_bytes(b"".join(parts))


def create(path: Path, magic: int, entries: Sequence[Any]) -> None:
    """Write a new criu image file with these protobuf entries; `magic` is the number that identifies its
    kind. It is needed to add entries to a kind of image that criu omits when it is empty.
    """
    path.write_bytes(_U32.pack(_COMMON_MAGIC) + _U32.pack(magic))
    store(path, entries)


def create_service(path: Path, magic: int, entries: Sequence[Any]) -> None:
    """Write one of criu's auxiliary files, such as `irmap-cache`. They have the format of an image, but
    another first magic number.
    """
    path.write_bytes(_U32.pack(_SERVICE_MAGIC) + _U32.pack(magic))
    store(path, entries)


@dataclass(frozen=True, slots=True)
class Vma:
    """One memory mapping of a dumped process, as criu's image mm-PID.img records it."""

    start: int
    end: int
    prot: int
    flags: int
    status: int
    madv: int
    file_id: int = 0
    """Id of the mapped file in files.img."""

    @property
    def is_stored(self) -> bool:
        """Whether cw-snapshot stores this mapping's pages itself, outside criu's images: true for private
        mappings, except the vdso, vvar and vsyscall pages.
        """
        return bool(self.flags & MAP_PRIVATE) and not self.status & (VMA_VDSO | VMA_VVAR | VMA_VSYSCALL)

    @property
    def anonymous(self) -> bool:
        """Whether this is a private anonymous mapping, in which a page that was never written reads
        as zeros.
        """
        return bool(self.status & VMA_ANON_PRIVATE)

    @property
    def hugetlb(self) -> bool:
        return bool(self.flags & MAP_HUGETLB)


def vmas(folder: Path, ns_pid: int) -> list[Vma]:
    """Return the mappings of a process, in address order."""
    path = folder / f"mm-{ns_pid}.img"
    return list(_vmas(_read(path), path))


@lru_cache(maxsize=64)
def _vmas(content: bytes, path: Path) -> list[Vma]:
    """Parse criu's image of a process's mappings. The result is cached, because the same thousands of
    mappings are needed several times in one pause.
    """
    (mm,) = _parse(content, path, "mm", "mm_entry")
    return [
        Vma(vma.start, vma.end, vma.prot, vma.flags, vma.status, vma.madv, vma.shmid)
        for vma in mappings_of(mm)
    ]


def files_mapped_for_writing(folder: Path) -> set[int]:
    """Return the ids, in criu's files.img, of the files that the job can change through a shared mapping. It
    is fast enough to be called in the pause.
    """
    file_ids: set[int] = set()
    for path in folder.glob("mm-*.img"):
        content = _read(path)
        if _OPEN_FOR_WRITING in content:  # a search for two bytes is much faster than parsing
            (mm,) = _parse(content, path, "mm", "mm_entry")
            shared = (vma for vma in mm.vmas if vma.fdflags and vma.status & VMA_FILE_SHARED)
            file_ids.update(vma.shmid for vma in shared if not vma.status & VMA_MEMFD)
    return file_ids


def mappings_of(mm: Any) -> list[Any]:
    """Return the real memory mappings in criu's parsed mm-PID.img. It leaves out guard regions
    (MADV_GUARD_INSTALL), which criu 4.2 lists as if they were mappings too (criu/include/image.h).
    """
    return [entry for entry in mm.vmas if not entry.status & VMA_GUARD]


@dataclass(frozen=True, slots=True)
class DumpedTask:
    """One process of the dumped tree, from pstree.img."""

    ns_pid: int
    parent: int
    pgid: int
    sid: int
    threads: tuple[int, ...]


def tasks(folder: Path) -> list[DumpedTask]:
    """Return the dumped tree, parents before children."""
    entries = load(folder / "pstree.img", "pstree", "pstree_entry")
    dumped_tasks = []
    for entry in entries:
        # criu leaves the id of a zombie's only thread uninitialized (criu/cr-dump.c, dump_zombies).
        threads = tuple(entry.threads) if len(entry.threads) > 1 else (entry.pid,)
        dumped_tasks.append(DumpedTask(entry.pid, entry.ppid, entry.pgid, entry.sid, threads))
    return dumped_tasks


def has_memory(folder: Path, ns_pid: int) -> bool:
    """Return whether a dumped process has memory at all: zombies have none."""
    return (folder / f"mm-{ns_pid}.img").exists()


def memory_maps(folder: Path) -> dict[int, Any]:
    """Return criu's parsed mm-PID.img, which describes an address space, for each dumped process that is no
    zombie, by its pid in the job's pid namespace.
    """
    pids = [task.ns_pid for task in tasks(folder) if has_memory(folder, task.ns_pid)]
    return {pid: load(folder / f"mm-{pid}.img", "mm", "mm_entry")[0] for pid in pids}


def ids(folder: Path, ns_pid: int) -> Any:
    """Return criu's ids of the descriptor table and namespaces of a dumped process that is no zombie."""
    return load(folder / f"ids-{ns_pid}.img", "core", "task_kobj_ids_entry")[0]


def descriptors(folder: Path, ns_pid: int) -> list[Any]:
    """Return the descriptors of a dumped process that is no zombie: each has its number `fd`, and the `id` of
    its file in files.img.
    """
    table = folder / f"fdinfo-{ids(folder, ns_pid).files_id}.img"
    return load(table, "fdinfo", "fdinfo_entry") if table.exists() else []


def set_descriptor_type(folder: Path, files: Container[int], kind: int) -> None:
    """In criu's images, set the type (such as FD_REG) of every descriptor that refers to one of the files
    with these ids. Call it after replacing those files' entries in files.img by entries of that type.
    """
    for table in folder.glob("fdinfo-*.img"):
        entries = load(table, "fdinfo", "fdinfo_entry")
        for entry in entries:
            if entry.id in files:
                entry.type = kind
        store(table, entries)


def locks(folder: Path) -> list[Any]:
    """Return the file locks and leases of all processes."""
    path = folder / "filelocks.img"
    return load(path, "file_lock", "file_lock_entry") if path.exists() else []


def holders(folder: Path) -> dict[int, str]:
    """Return, for each open file in criu's images, a text for messages that names the first process and
    descriptor that hold it. The keys are the files' ids in files.img.
    """
    holder_by_id: dict[int, str] = {}
    for pid in (task.ns_pid for task in tasks(folder) if has_memory(folder, task.ns_pid)):
        (core,) = load(folder / f"core-{pid}.img", "core", "core_entry")
        for entry in descriptors(folder, pid):
            holder_by_id.setdefault(entry.id, f"the job's pid {pid} ({core.tc.comm}) fd {entry.fd}")
    return holder_by_id


def _entries_with_data(path: Path, module: str, name: str, size_field: str) -> Iterator[Any]:
    """Yield the entries of an image in which raw bytes follow each entry. A missing image has none."""
    content = path.read_bytes() if path.exists() else b""
    offset = _header_size(content, path) if content else 0
    while offset + _U32.size <= len(content):
        (size,) = _U32.unpack_from(content, offset)
        end = offset + _U32.size + size
        try:
            entry = message(module, name).FromString(content[offset + _U32.size : end])
        except Exception as error:  # as in load()
            raise ImageDamagedError(path=path, why=str(error)) from error
        yield entry
        offset = end + getattr(entry, size_field)


def filled_pipes(path: Path) -> Iterator[int]:
    """Yield the ids of the pipes that have unread bytes in an image of pipe data."""
    entries = _entries_with_data(path, "pipe_data", "pipe_data_entry", "bytes")
    return (entry.pipe_id for entry in entries if entry.bytes)


def sockets_with_descriptors(folder: Path) -> set[int]:
    """Return the ids of the unix sockets in whose queue a message with descriptors waits."""
    packets = _entries_with_data(folder / "sk-queues.img", "sk_packet", "sk_packet_entry", "length")
    return {packet.id_for for packet in packets if any(control.rights for control in packet.scm)}


def pagemap(folder: Path, ns_pid: int) -> list[Any]:
    """Return a process's pagemap image, criu's list of its dumped pages: the header, then an entry for each
    address range.
    """
    return load(folder / f"pagemap-{ns_pid}.img", "pagemap", "pagemap_entry", head="pagemap_head")


def remapped(folder: Path) -> set[int]:
    """Return the ids, in files.img, of the job's open files whose path had been deleted. criu restores each
    from a copy in its images, or from a temporary hard link.
    """
    path = folder / "remap-fpath.img"
    if not path.exists():
        return set()
    return {entry.orig_id for entry in load(path, "remap_file_path", "remap_file_path_entry")}


def run_id(folder: Path) -> str:
    """Return the UUID that criu gave to the dump in `folder`. It is part of the name of the nftables table
    with which criu drops the job's packets (criu/netfilter.c, nftables_get_table).
    """
    (inventory,) = load(folder / "inventory.img", "inventory", "inventory_entry")
    if not re.fullmatch(r"[\w-]*", str(inventory.dump_criu_run_id), re.ASCII):  # it goes into nft commands
        raise ImageDamagedError(path=folder / "inventory.img", why="its run id is not a UUID")
    return str(inventory.dump_criu_run_id)
