"""Describing what a running tree needs of a migration's target, and checking that this node has it. Nothing
is changed.

The source calls :func:`describe_tree`, and the target passes the result to :func:`check_target`.
requirement_types.py declares its fields. Three of them list files:

    mapped   paths that only have to exist on the target
    read     files that the job only reads, whose content is compared
    held     open files that source and target can't both have: exclusively locked ones, and FIFOs
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.files.libraries.take import predicted_copies
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, FileRecord, is_volatile, with_tmpdirs
from cw_snapshot.snapshot.files.take import whole_digests
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import rdma
from cw_snapshot.snapshot.images.metadata import platform_info
from cw_snapshot.snapshot.images.metadata.describe import live_sockets
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, stat_path
from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo, gather
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.work_folder import PARENT
from cw_snapshot.snapshot.migration import read_files
from cw_snapshot.snapshot.migration.target_files import may_be_shared
from cw_snapshot.snapshot.network import bound_ports
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.translation import real_addresses
from cw_snapshot.snapshot.preflight.job import headroom
from cw_snapshot.snapshot.preflight.prediction import tree_size
from cw_snapshot.snapshot.process.attributes.capture import tuning_of
from cw_snapshot.snapshot.process.attributes.restore import RestoredTuning
from cw_snapshot.snapshot.restore.gpu_checks import check_gpus
from cw_snapshot.snapshot.tree_metadata import (
    LiveSocketJson,
)

if TYPE_CHECKING:
    from cw_snapshot.snapshot.migration.requirement_types import ExclusiveFileJson, TreeRequirements

_INSTEAD = "use `take --stop`, then `restore --nodes`"
_CONNECTED = {*tcp_diag.RECEIVING, *tcp_diag.DELIVERING, tcp_diag.TcpState.CLOSE_WAIT}


def _is_new_connection(socket: LiveSocketJson, earlier: set[tuple[int, int]]) -> bool:
    """Return whether a socket is a TCP connection whose local and remote port are not among `earlier`."""
    if socket["kind"] != "tcp" or not socket["remote"]:
        return False
    flow = real_addresses.flow_of(socket)
    return (flow.local_port, flow.remote_port) not in earlier


def describe_tree(
    tree: Tree,
    criu: Criu,
    library_bytes: int,
    *,
    files_below: Root | None = None,
    tmpdirs: Collection[str] = (),
) -> TreeRequirements:
    """Return, as JSON data, what a running tree needs of a migration's target node: its platform, memory,
    ports and mapped files. The tree is only inspected, not stopped.

    :param library_bytes: the most bytes of mapped libraries that the migration will send along; those
        libraries need not exist on the target.
    :param files_below: the tree's root folder, to describe the contents of the files that it reads too.
    :param tmpdirs: the job's folders for temporary files.
    """
    # Of a connection that is made while we look, we might see one end only. So only older ones count.
    with network_of(tree.root.pid):
        earlier = {(socket.local_port, socket.remote_port) for socket in tcp_diag.sockets(*_CONNECTED)}
    processes = gather(tree)
    job = tree_size.read(tree)

    # The target needs each mapped file that is neither sent along nor compared by its content. For a library
    # that is sent along, it needs the folder.
    mapped = _needed_mappings(processes, tmpdirs)
    copies = predicted_copies({process.member.pid: process.mappings for process in processes}, library_bytes)
    folders = {str(Path(copy.path).parent) for copy in copies if copy.path in mapped and not copy.old_copy}
    copied_paths = {copy.path for copy in copies}
    read_records = read_files.describe(processes, files_below, copied_paths, tmpdirs) if files_below else []
    mapped = (mapped - copied_paths - {record.path for record in read_records}) | folders

    open_files = {descriptor.target for process in processes for descriptor in process.descriptors}
    sockets = live_sockets(tree.root.pid, open_files)
    sockets = [socket for socket in sockets if not _is_new_connection(socket, earlier)]
    required: TreeRequirements = {
        "read": [record.to_json() for record in read_records],
        whole_digests.KEY: whole_digests.of_inputs(read_records, files_below or ROOT, whole_digests.TIME),
        "tmpdirs": list(tmpdirs),
        "platform": platform_info.describe_machine(criu),
        "boot": procfs.boot_id(),
        "processes": job.processes,
        "bytes": job.private_bytes,
        "image_bytes": headroom.overhead(job).images,
        "sockets": real_addresses.resolved(sockets, tree.root.pid),
        "mapped": sorted(mapped),
        "held": list(_exclusive_files(processes)),
    }
    return {**required, **tuning_of(tree)}


def _needed_mappings(processes: Sequence[ProcessInfo], tmpdirs: Collection[str]) -> set[str]:
    paths = {mapping.name for process in processes for mapping in process.mappings if mapping.private}
    return {path for path in paths if _must_exist_on_target(path) and not is_volatile(path, tmpdirs)}


def _must_exist_on_target(name: str) -> bool:
    if not name.startswith("/") or name.startswith(KERNEL_FS_PREFIXES):
        return False
    if name.endswith((" (deleted)", "/native/cw-ranks")):  # these are sent along
        return False
    # /proc/PID/maps shows a newline as \012 (proc(5)), so such a name may not be the file's real one.
    return "\\012" not in name


def _exclusive_files(processes: Sequence[ProcessInfo]) -> Iterator[ExclusiveFileJson]:
    """Yield the open files that source and target can't both hold: those with exclusive locks, and FIFOs."""
    for process in processes:
        for descriptor in process.descriptors:
            if not descriptor.target.startswith("/"):
                continue
            with suppress(OSError):
                status = (procfs.PROC / f"{process.member.pid}/fd/{descriptor.fd}").stat()
                lines = procfs.fdinfo(process.member.pid, descriptor.fd).splitlines()
                locked = any(line.startswith("lock:") and " WRITE " in line for line in lines)
                if locked or stat.S_ISFIFO(status.st_mode):
                    yield {
                        "path": descriptor.target,
                        "dev": status.st_dev,
                        "ino": status.st_ino,
                        "locked": locked,
                        "by": f"{process.who} fd {descriptor.fd}",
                    }


def check_target(
    required: TreeRequirements,
    addresses: AddressMap,
    criu: Criu,
    root: Root = ROOT,
    ignored_flags: Collection[str] = (),
) -> list[Finding]:
    """Return the findings about migrating a tree to this node. If there is a pre-copy, that compares the
    contents of files.

    :param root: the root folder that the tree will have.
    :param ignored_flags: processor flags that this node may lack.
    :raises RestoreRefusedError: it would not get the GPUs, the driver or the RDMA devices that it needs.
    """
    sockets: list[LiveSocketJson] = [
        {**socket, "local": addresses.source_text(socket["local"])} for socket in required["sockets"]
    ]
    read_records = whole_digests.attach(map(FileRecord.from_json, required.get("read", ())), required)
    return [
        *platform_info.check_compatibility(required["platform"], criu, ignored_flags),
        *bound_ports.findings(sockets),
        *_check_memory(required),
        *RestoredTuning(required).findings,
        *_check_files(required, root),
        *read_files.compare(with_tmpdirs(read_records, required.get("tmpdirs", ())), root),
        *(_check_gpus(required, root) if "gpu" in required else ()),
    ]


def _check_gpus(required: TreeRequirements, root: Root) -> Iterator[Finding]:
    _, warnings = check_gpus(required, root)
    yield from warnings
    names = required["rdma_devices"]
    needs_same_names = names and "rdma_rails" not in required  # our net plugin accepts other names
    if needs_same_names and rdma.available(root) is None:
        what = (
            "the names of the destination's RDMA devices can't be read; "
            "if the destination lacks the names that the job uses, the job is lost"
        )
        fix = f"compare the job's device names with {rdma.CLASS}/*/ibdev on the destination"
        yield Finding("rdma-unchecked", Severity.WARNING, what, f"the job has {', '.join(names)}", fix)


def _check_memory(required: TreeRequirements) -> Iterator[Finding]:
    tightest = min(cgroups.memory_of([os.getpid()]), key=lambda group: group.headroom)
    page_bytes = required["bytes"]
    if "container" in required:  # its pages are not charged to our cgroup
        tightest = cgroups.machine()
        page_bytes = required["charged_bytes"]
    needed = page_bytes + 2 * required["image_bytes"]
    if tightest.headroom < needed:
        what = "the migrating processes do not fit into the destination's memory"
        yield Finding(
            "no-room",
            Severity.REFUSAL,
            what,
            f"{tightest}; {needed >> 20} MiB needed",
            "free memory on the destination, or choose another node",
        )
    needs = headroom.TakeOverhead(required["processes"], 0, 0, required["image_bytes"])
    yield from headroom.check_image_space(
        needs, headroom.free_bytes(PARENT), procfs.meminfo()["MemAvailable"]
    )


def _check_files(required: TreeRequirements, root: Root) -> Iterator[Finding]:
    for path in required["mapped"]:
        try:
            Path(path).stat()
        except OSError as error:
            what = "the destination lacks a file that the job has mapped"
            yield Finding(
                "file-missing",
                Severity.REFUSAL,
                what,
                f"{path}: {error.strerror}",
                "install or mount the file on the destination",
            )
    for held_file in required["held"]:
        with suppress(OSError):
            here = Path(held_file["path"]).stat() if root == ROOT else stat_path(held_file["path"], root)
            if not may_be_shared(required["boot"], held_file["dev"], held_file["ino"], here):
                continue
            evidence = f"{held_file['by']} -> {held_file['path']}"
            if held_file["locked"]:
                what = "the job has locked a file that both nodes share; the destination can't lock it too"
                yield Finding("file-lock", Severity.REFUSAL, what, evidence, _INSTEAD)
            elif required["boot"] == procfs.boot_id():
                what = (
                    "source and destination run on one kernel and share a FIFO of the job; "
                    "the data in the FIFO would be duplicated"
                )
                yield Finding("shared-fifo", Severity.REFUSAL, what, evidence, _INSTEAD)
