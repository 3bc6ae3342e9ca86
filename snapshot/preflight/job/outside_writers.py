"""Preflight check for files that the job only reads, while another process has them open for writing.

It finds a writer on this node by asking for a read lease. So it can't see writers on network file systems,
nor those that open the file only now and then. A writer that opens the file during the microseconds of the
lease waits for its end.
"""

from __future__ import annotations

import fcntl
import os
import signal
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.images.edits import daemon_caches
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay")
"""The file systems on which a refused read lease (fcntl(2), F_SETLEASE) proves that somebody has the file
open for writing. Network file systems refuse leases for other reasons too.
"""


def findings(facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield a warning for each file that the job reads and another process can write: a restore needs it
    unchanged.
    """
    open_files: dict[str, tuple[ProcessInfo, Path]] = {}
    written_by_job = set()
    for process in facts:
        for path, link in _files(process):
            with suppress(OSError):  # closed meanwhile
                # The link's own permissions show how the file is open (fs/proc/fd.c, tid_fd_update_inode).
                if link.lstat().st_mode & stat.S_IWUSR:
                    written_by_job.add(path)
                open_files.setdefault(path, (process, link))
    local_mounts = _local_mounts(facts[0].member.pid) if facts else set()
    for path, (process, link) in open_files.items():
        with suppress(OSError):
            if path not in written_by_job and _has_writer(link, local_mounts):
                yield Finding(
                    "written-outside",
                    Severity.WARNING,
                    "the job reads a file that another process has open for writing: a restore is refused "
                    "once the file has changed",
                    f"{process.who} {path}",
                    "give the job a copy, or start the writer (`fuser -v FILE` names it) as part of the job",
                )


def _files(process: ProcessInfo) -> Iterator[tuple[str, Path]]:
    """Yield the path and /proc link of each file of a process that a restore needs unchanged, except programs
    and libraries.
    """
    base = procfs.PROC / str(process.member.pid)
    executables = {mapping.name for mapping in process.mappings if "x" in mapping.perms}
    links = [(descriptor.target, f"fd/{descriptor.fd}") for descriptor in process.descriptors]
    links += [
        (mapping.name, f"map_files/{mapping.start:x}-{mapping.end:x}")
        for mapping in process.mappings
        if mapping.name not in executables
    ]
    for path, link in links:
        if not path.startswith("/") or path.endswith(" (deleted)"):
            continue
        if not path.startswith(KERNEL_FS_PREFIXES) and not daemon_caches.is_cache(path):
            yield path, base / link


def _local_mounts(pid: int) -> set[int]:
    with suppress(OSError):
        mounts = parse_mounts((procfs.PROC / str(pid) / "mountinfo").read_bytes())
        return {mount.id for mount in mounts if mount.kind in _LOCAL}
    return set()


def _has_writer(link: Path, mounts: set[int]) -> bool:
    """Return whether any process has a file open for writing.

    The kernel refuses a read lease on such a file (fcntl(2)), which spares us a search through all processes
    of the node. A lease that we do get ends at once.
    """
    path_fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
    try:
        if not stat.S_ISREG(os.fstat(path_fd).st_mode) or procfs.mount_id(path_fd) not in mounts:
            return False
        read_fd = os.open(f"/proc/self/fd/{path_fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    finally:
        os.close(path_fd)
    try:
        fcntl.fcntl(read_fd, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would kill us if a writer came just now
        fcntl.fcntl(read_fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    finally:
        os.close(read_fd)
    return False
