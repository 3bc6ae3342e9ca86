"""What a tree's descriptors and mappings need of a node, besides files, folders and ports."""

from __future__ import annotations

import socket
import stat
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.descriptors import locks as file_locks
from cw_snapshot.snapshot.files.descriptors.locks import JobFileLock
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, absolute

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import HugePagesJson, NodeNeedsJson, SpecialFileJson, TreeMetadata

KEY: Final = "node_needs"
"""The key of :class:`NodeNeeds` in a tree's metadata. Snapshots of the first two releases lack it."""
_ESTABLISHED = 1
_EXTERNAL = 1
"""criu's flag for a unix socket outside the job (USK_EXTERN, criu/sk-unix.c)."""
_HUGE_SHIFT = 26
"""MAP_HUGE_SHIFT of mmap(2): a mapping's flags have log2 of its huge page size from this bit on."""


@dataclass(frozen=True, slots=True)
class NodeNeeds:
    """What a node must provide to restore a tree's descriptors and mappings. It is derived from criu's
    images.
    """

    locks: list[JobFileLock] = field(default_factory=list)
    special_files: list[SpecialFileJson] = field(default_factory=list)
    """The character devices and symbolic links that the job has open, each as its `path` and `mode`."""
    deleted_in: list[str] = field(default_factory=list)
    """The folders of the deleted files that the job still holds. They must be writable, because criu
    recreates the files there.
    """
    filled_fifos: list[str] = field(default_factory=list)
    """The paths of the job's FIFOs that had unread bytes at the snapshot. criu writes those bytes into them
    again, so no other process may still have them open.
    """
    abstract_names: list[str] = field(default_factory=list)
    """The abstract addresses (unix(7)) that the job's unix sockets are bound to, which must be free on the
    node. Each is `SOCKET_TYPE:NAME_IN_HEX`, because sockets of different types can have the same name.
    """
    interfaces: list[str] = field(default_factory=list)
    """The network interfaces that the job's sockets are bound to, which the node must have. Each is a name,
    or `#INDEX` for a packet socket.
    """
    dual_stack: list[str] = field(default_factory=list)
    """The ports, as `tcp:PORT` or `udp:PORT`, of the job's IPv6 sockets that are bound to every IPv4 address
    too. They must also be free for IPv4.
    """
    huge_pages: list[HugePagesJson] = field(default_factory=list)
    """The hugetlb memory that the job needs, as one dict for each page size: `bytes` is the amount, and
    `exponent` is log2 of the page size (0 for the node's default size).
    """

    def to_json(self) -> NodeNeedsJson:
        return cast("NodeNeedsJson", {name: need for name, need in asdict(self).items() if need})


def from_metadata(metadata: TreeMetadata) -> NodeNeeds:
    """Read from a tree's metadata what its descriptors and mappings need of a node. Fields that a later
    version adds are skipped.
    """
    document = metadata.get(KEY, {})
    return NodeNeeds(
        locks=[JobFileLock(**lock) for lock in document.get("locks", ())],
        special_files=document.get("special_files", []),
        deleted_in=document.get("deleted_in", []),
        filled_fifos=document.get("filled_fifos", []),
        abstract_names=document.get("abstract_names", []),
        interfaces=document.get("interfaces", []),
        dual_stack=document.get("dual_stack", []),
        huge_pages=document.get("huge_pages", []),
    )


def from_images(folder: Path) -> NodeNeeds:
    """Derive from criu's images in `folder` what a tree's descriptors and mappings need of a node."""
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    needs = NodeNeeds(file_locks.from_images(folder))
    regs = {entry.id: entry.reg for entry in entries if entry.HasField("reg") and not entry.reg.ext}
    deleted_ids = images.remapped(folder)
    deleted_paths = {absolute(regs[file_id].name) for file_id in deleted_ids if file_id in regs}
    needs.deleted_in.extend(
        sorted({str(Path(path).parent) for path in deleted_paths if not path.startswith(KERNEL_FS_PREFIXES)})
    )

    # criu creates deleted files and terminals itself, so the node need not have them.
    terminal_ids = {entry.tty.regf_id or entry.id for entry in entries if entry.HasField("tty")}
    for file_id in deleted_ids | terminal_ids:
        regs.pop(file_id, None)
    needs.special_files.extend(_special_files(regs.values()))
    file_id_by_pipe = {
        entry.fifo.pipe_id: entry.fifo.regf_id or entry.id for entry in entries if entry.HasField("fifo")
    }
    if file_id_by_pipe:
        filled_ids = (file_id_by_pipe.get(pipe) for pipe in images.filled_pipes(folder / "fifo-data.img"))
        needs.filled_fifos.extend(absolute(regs[file_id].name) for file_id in filled_ids if file_id in regs)
    _add_sockets(needs, entries)
    needs.huge_pages.extend(
        {"exponent": exponent, "bytes": size} for exponent, size in _huge_bytes(folder).items()
    )
    return needs


def _binds_abstract(usk: Any) -> bool:
    """Return whether criu will bind this unix socket to an abstract name. It does not bind a connected stream
    (criu/sk-unix.c, bind_unix_sk).
    """
    connected = usk.type != socket.SOCK_DGRAM and usk.state == _ESTABLISHED
    return usk.name[:1] == b"\0" and not connected and not usk.uflags & _EXTERNAL


def _huge_bytes(folder: Path) -> Counter[int]:
    """Return how many bytes of huge pages a restore of criu's images in `folder` will reserve, by log2 of the
    page size. Of a shared file, only the largest mapping counts, so this is a lower bound.
    """
    total = Counter[int]()
    counted_by_file = Counter[int]()
    for task in images.tasks(folder):
        if not images.has_memory(folder, task.ns_pid):
            continue
        for vma in images.vmas(folder, task.ns_pid):
            if vma.hugetlb and not vma.flags & images.MAP_NORESERVE:
                size = vma.end - vma.start
                if not vma.flags & images.MAP_PRIVATE:
                    size = max(0, size - counted_by_file[vma.file_id])
                    counted_by_file[vma.file_id] += size
                total[vma.flags >> _HUGE_SHIFT] += size
    return total


def _add_sockets(needs: NodeNeeds, entries: Sequence[Any]) -> None:
    """Add what the IP sockets (`isk`), packet sockets (`psk`) and unix sockets (`usk`) in files.img need."""
    interfaces = set()
    for entry in entries:
        if entry.HasField("isk"):
            isk = entry.isk
            interfaces |= {isk.ifname, isk.opts.so_bound_dev}
            kind = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}.get(isk.proto)
            on_all_addresses = isk.family == socket.AF_INET6 and not (isk.v6only or any(isk.src_addr))
            has_port = kind and isk.src_port
            if has_port and on_all_addresses:
                needs.dual_stack.append(f"{kind}:{isk.src_port}")
        elif entry.HasField("psk") and entry.psk.ifindex:
            interfaces.add(f"#{entry.psk.ifindex}")
        elif entry.HasField("usk") and _binds_abstract(entry.usk):
            needs.abstract_names.append(f"{entry.usk.type}:{entry.usk.name.hex()}")
    needs.interfaces.extend(sorted(interfaces - {""}))


def _special_files(files: Iterable[Any]) -> list[SpecialFileJson]:
    """Return the devices and symbolic links among criu's entries of files."""
    modes = {
        absolute(file.name): file.mode for file in files if stat.S_ISCHR(file.mode) or stat.S_ISLNK(file.mode)
    }
    return [
        {"path": path, "mode": mode}
        for path, mode in modes.items()
        if not path.startswith(KERNEL_FS_PREFIXES)
    ]
