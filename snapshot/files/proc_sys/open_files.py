"""Finds the files of /proc and /sys in criu's images, and records them in a snapshot's metadata.

Such a file describes a node, a cgroup or a task, so a restore must find its counterpart (:mod:`.rules`).
"""

from __future__ import annotations

import fcntl
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import CgroupFile, CgroupView, of_processes
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, absolute

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import KernelFileJson, MetadataParts, TreeMetadata

KEY: Final = "kernel_files"
"""The key in a tree's metadata for the list of the files of /proc and /sys that the job holds."""

TASK_PATH = re.compile(r"/proc/(\d{1,9})(?:/task/(\d{1,9}))?(?:/(.*))?", re.ASCII | re.DOTALL)
"""Matches a path below /proc/PID. Its groups are the pid, the thread's id if any, and the rest of
the path.
"""


class KernelFileKind(StrEnum):
    """What a file of /proc or /sys describes: the node, a process or thread of the job, or a task that is
    gone. This decides how it is restored.
    """

    NODE = "node"
    PROCESS = "process"
    """A file below /proc/PID for one of the job's processes, or for pid 1 of its pid namespace."""
    THREAD = "thread"
    """A file below /proc/PID that describes a thread, a descriptor or a mapping of the job. In a restore it
    does not exist yet when criu opens files, so it must be opened later.
    """
    ENDED = "ended"
    """A file below /proc/PID for a process or thread that has exited, or is not part of the job."""


@dataclass(frozen=True, slots=True)
class KernelFile:
    """A file of /proc or /sys that the job has open, works in, or watches with inotify."""

    path: str
    kind: KernelFileKind
    writes: bool = False
    folder: bool = False
    pinned: bool = False
    """Whether the job holds the file by more than a plain descriptor: it is mapped, in an epoll set, in
    flight on a unix socket, or a working directory. Then only criu can restore it; the process can't open it
    again afterwards.
    """
    watch: bool = False
    """Whether this stands for an inotify watch on the file, and not for an open file."""
    denied: bool = False
    """Whether the process that has this /proc/PID file open would be denied if it opened it again, because
    process PID is no longer dumpable (prctl(2)).
    """
    group: CgroupFile | None = None
    """For a file of the job's cgroup or of an ancestor: its position relative to the job's cgroup."""


@dataclass(frozen=True, slots=True)
class ProcessFd:
    """A process's descriptor of an open file."""

    ns_pid: int
    fd: int
    cloexec: bool


class KernelFileImages:
    """The files of /proc and /sys in criu's images in `folder`. :attr:`entries` is empty if there
    are none.
    """

    def __init__(self, folder: Path) -> None:
        self.entries: list[Any] = []
        self.files: list[tuple[Any, KernelFile]] = []
        """Each open file, with its message in :attr:`entries`, which a restore edits in place."""
        self.watches: list[tuple[Any, KernelFile]] = []
        self.descriptors: dict[int, list[ProcessFd]] = defaultdict(list)
        """The job's descriptors (pid and number) that refer to each open file, by the file's id in criu's
        files.img.
        """

        # Search the bytes before parsing them, to keep a migration's pause short.
        raw_image = (folder / "files.img").read_bytes()
        if not any(prefix.removeprefix("/").encode() in raw_image for prefix in KERNEL_FS_PREFIXES):
            return
        entries = images.load(folder / "files.img", "fdinfo", "file_entry")
        regs = [
            entry.reg
            for entry in entries
            if not entry.reg.ext and absolute(entry.reg.name).startswith(KERNEL_FS_PREFIXES)
        ]
        handles = [watch.f_handle for entry in entries for watch in entry.ify.wd]
        handles = [handle for handle in handles if os.fsdecode(handle.path).startswith(KERNEL_FS_PREFIXES)]
        if not (regs or handles):
            return

        self.entries = entries
        self._classify_files(folder, regs, handles)

    def _classify_files(self, folder: Path, regs: Iterable[Any], handles: Iterable[Any]) -> None:
        """Fill :attr:`files` from the open files' `regs`, and :attr:`watches` from the watches' `handles`."""
        tasks = images.tasks(folder)
        # The thread ids of each process. Pid 1 of the job's pid namespace counts even if it is not dumped.
        threads = {1: (1,)} | {task.ns_pid: task.threads for task in tasks}
        fds, pinned = self._read_tasks(folder)
        for reg in regs:
            path = absolute(reg.name)
            match = TASK_PATH.fullmatch(path)
            task_file = match[3] if match else None
            is_network_file = task_file and task_file.startswith("net/")
            if is_network_file and kind_of(path, threads, fds) is not KernelFileKind.PROCESS:
                # It describes the network namespace, and outlives its task. Use the root process's instead.
                path = f"/proc/{tasks[0].ns_pid}/{task_file}"
                reg.name = path
            file = KernelFile(
                path,
                kind_of(path, threads, fds),
                writes=reg.flags & images.O_ACCMODE != os.O_RDONLY,
                folder=stat.S_ISDIR(reg.mode),
                pinned=reg.id in pinned or reg.id not in self.descriptors,
                denied=self._is_denied(folder, reg, threads),
            )
            self.files.append((reg, file))
        for handle in handles:
            path = os.fsdecode(handle.path)
            self.watches.append((handle, KernelFile(path, kind_of(path, threads, fds), watch=True)))

    def _is_denied(self, folder: Path, reg: Any, threads: Mapping[int, Collection[int]]) -> bool:
        """Return whether a process that has a /proc/PID file open would be denied if it opened it again,
        because process PID is not dumpable. The /proc files of such a process belong to root, and no other
        unprivileged process passes their ptrace check (proc_pid(5)).
        """
        match = TASK_PATH.fullmatch(absolute(reg.name))
        process = _process_of(int(match[1]), threads) if match else 0
        mm = folder / f"mm-{process}.img"
        if not mm.exists() or images.load(mm, "mm", "mm_entry")[0].dumpable == 1:
            return False
        open_to_all = reg.mode & stat.S_IROTH and reg.flags & images.O_ACCMODE == os.O_RDONLY
        holders = {descriptor.ns_pid for descriptor in self.descriptors.get(reg.id, ())}
        if open_to_all:  # a process always passes the ptrace check on itself
            holders.discard(process)
        cores = (images.load(folder / f"core-{pid}.img", "core", "core_entry")[0] for pid in holders)
        return any(core.thread_core.creds.fsuid != 0 for core in cores)

    def _read_tasks(self, folder: Path) -> tuple[dict[int, set[int]], set[int]]:
        """Read two things from criu's images: the descriptor numbers of each process, by pid; and criu's ids
        of the files that are mapped or in an epoll set. It also fills :attr:`descriptors`.
        """
        polled = {
            entry.id: {target.tfd for target in entry.epfd.tfd}
            for entry in self.entries
            if entry.HasField("epfd")
        }
        fds = {}
        pinned = set()
        file_backed = images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED
        for task in images.tasks(folder):
            pid = task.ns_pid
            if not images.has_memory(folder, pid):
                continue
            descriptors = images.descriptors(folder, pid)
            polled_fds = {fd for descriptor in descriptors for fd in polled.get(descriptor.id, ())}
            fds[pid] = {descriptor.fd for descriptor in descriptors}
            pinned |= {descriptor.id for descriptor in descriptors if descriptor.fd in polled_fds}
            pinned |= {vma.file_id for vma in images.vmas(folder, pid) if vma.status & file_backed}
            for descriptor in descriptors:
                cloexec = bool(descriptor.flags & fcntl.FD_CLOEXEC)
                self.descriptors[descriptor.id].append(ProcessFd(pid, descriptor.fd, cloexec))
        return fds, pinned


def _process_of(tid: int, threads: Mapping[int, Collection[int]]) -> int:
    """Return the pid of the job's process that has this thread; 0 if none has."""
    return next((pid for pid, tids in threads.items() if tid in tids), 0)


def kind_of(
    path: str, threads: Mapping[int, Collection[int]], fds: Mapping[int, Collection[int]]
) -> KernelFileKind:
    """Return what a path of /proc or /sys describes: the node, a process or thread of the job, or a task that
    is gone.

    :param threads, fds: the thread ids and descriptor numbers of the job's processes, by pid.
    """
    match = TASK_PATH.fullmatch(path)
    if not match:
        return KernelFileKind.NODE
    process_id, thread_id, name = match.groups(default="")
    pid = int(process_id)
    tid = int(thread_id or process_id)
    process = _process_of(pid, threads)
    if tid not in threads.get(process, ()):
        return KernelFileKind.ENDED
    subfolder, _, entry_name = name.partition("/")
    if subfolder in ("fd", "fdinfo") and entry_name:
        is_still_open = entry_name in map(str, fds.get(process, ()))
        return KernelFileKind.THREAD if is_still_open else KernelFileKind.ENDED
    if subfolder == "map_files" and entry_name:
        return KernelFileKind.THREAD
    is_main_thread = process == pid == tid
    return KernelFileKind.PROCESS if is_main_thread else KernelFileKind.THREAD


def from_images(folder: Path, root: CgroupView, pids: Iterable[int]) -> list[KernelFile]:
    """List the files of /proc and /sys that the job holds, for a take to record.

    :param root: the cgroups of the job's root process.
    :param pids: the job's processes, which may be in other cgroups.
    """
    file_images = KernelFileImages(folder)
    distinct_files = dict.fromkeys(file for _, file in (*file_images.files, *file_images.watches))
    memberships = of_processes(pids).memberships if distinct_files else ()
    groups = replace(root, memberships=(*root.memberships, *memberships))
    return [replace(file, group=groups.locate(file.path)) for file in distinct_files]


def to_metadata(files: list[KernelFile]) -> MetadataParts:
    def to_json(file: KernelFile) -> KernelFileJson:
        non_defaults = {name: value for name, value in asdict(file).items() if value}
        return cast("KernelFileJson", non_defaults | {"kind": file.kind.value})

    return {KEY: [to_json(file) for file in files]} if files else {}


def from_metadata(metadata: TreeMetadata) -> list[KernelFile]:
    """Read the job's files of /proc and /sys from a tree's metadata. Snapshots of older releases
    have none.
    """
    files = []
    for fields in metadata.get(KEY, ()):
        kind = KernelFileKind(fields["kind"])
        group = CgroupFile(**fields["group"]) if "group" in fields else None
        arguments: dict[str, Any] = {**fields, "kind": kind, "group": group}
        files.append(KernelFile(**arguments))
    return files
