"""Replacing a job's output pipe with its log file in criu's images at a take, and the reverse at a restore.

A running job writes to a pipe that cw-init copies to the log, but its snapshots say that it appends to the
log file itself. Older releases stored it that way. So one restore path serves all snapshots, and plain criu
or an older release can restore new ones.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import FileRecord, absolute, with_stat
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

_INHERITED = "/proc/cw-log"
"""A made-up path that stands for the pipe in criu's images."""
_STDOUT_OPTION = b"--stdout="


@dataclass(frozen=True, slots=True)
class LogPipe:
    """The pipe from which a tree's cw-init reads the job's output, and the log file to which it copies that
    output.
    """

    init: int
    pipe: str
    """The pipe's link text in /proc, such as `pipe:[123]`."""
    path: str
    file: os.stat_result


def of_root(pid: int) -> LogPipe | None:
    """Return the output pipe and log file of the tree whose root process is `pid`; None unless that process's
    parent is a cw-init that copies its output to a log (native/criu_cow/init/init_log.h).

    Any process can name itself cw-init, so the parent must also run as root and outside containers.
    """
    with suppress(procfs.ProcessGoneError, OSError):
        init = procfs.read_stat(pid).ppid
        proc_folder = procfs.PROC / str(init)
        if procfs.read_stat(init).comm != "cw-init" or set(procfs.status(init)["Uid"].split()) != {"0"}:
            return None
        # cw-init has the pipe as its stdin, and the log as its stdout.
        pipe = os.readlink(proc_folder / "fd/0")
        before_job_command, _, _ = (proc_folder / "cmdline").read_bytes().partition(b"\0--\0")
        words = before_job_command.split(b"\0")
        path = next(
            (word.removeprefix(_STDOUT_OPTION) for word in words if word.startswith(_STDOUT_OPTION)), None
        )
        if not path or not pipe.startswith("pipe:["):
            return None
        if (proc_folder / "root").samefile("/"):
            return LogPipe(init, pipe, os.fsdecode(path), (proc_folder / "fd/1").stat())
    return None


def to_file(folder: Path, log: LogPipe) -> list[FileRecord]:
    """After a dump, edit criu's images so that the job's pipe to cw-init becomes the log file itself. Return
    a file record for each open file that was replaced.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    records = {}
    for entry in entries:
        if entry.HasField("pipe") and f"pipe:[{entry.pipe.pipe_id}]" == log.pipe:
            flags = (entry.pipe.flags & ~os.O_NONBLOCK) | os.O_APPEND
            # Only a write-only descriptor becomes the pipe again. With the file itself, the job would escape
            # the limit on its log's size.
            if flags & images.O_ACCMODE == os.O_RDWR:
                flags = (flags & ~images.O_ACCMODE) | os.O_WRONLY
            size = log.file.st_size
            mode = log.file.st_mode
            reg = {"id": entry.id, "flags": flags, "pos": size, "fown": entry.pipe.fown, "name": log.path}
            entry.CopyFrom(
                type(entry)(type=images.FD_REG, id=entry.id, reg={**reg, "size": size, "mode": mode})
            )
            records[entry.id] = with_stat(FileRecord(entry.id, log.path, flags, size, size, mode), log.file)
    if records:
        images.store(folder / "files.img", entries)
        images.set_descriptor_type(folder, records, images.FD_REG)
    return list(records.values())


def to_pipe(folder: Path, log: Path) -> dict[str, int]:
    """Before a restore, edit criu's images so that the job's write-only descriptors of the file `log` become
    the pipe to the new cw-init. Return a map for criu's option `inherit_fd`, from the pipe's name in the
    images to 1 (stdout); empty if the job has no such descriptor.
    """
    log_paths = {str(log), os.path.realpath(log)}
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    has_changed = False
    deleted = images.remapped(folder)
    for entry in entries:
        writes = entry.HasField("reg") and entry.reg.flags & images.O_ACCMODE == os.O_WRONLY
        writes_log = writes and absolute(entry.reg.name) in log_paths
        if writes_log and entry.id not in deleted:
            entry.reg.name = _INHERITED
            entry.reg.ext = True
            has_changed = True
    if not has_changed:
        return {}
    images.store(folder / "files.img", entries)
    return {_INHERITED[1:]: 1}


def is_watched_by_epoll(folder: Path, logs: Collection[str]) -> bool:
    """Return whether an epoll set in criu's images watches one of these log files. The kernel allows that
    only if the log is restored as a pipe, not as a regular file.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    log_ids = {
        entry.id for entry in entries if stat.S_ISREG(entry.reg.mode) and absolute(entry.reg.name) in logs
    }
    watched_by_epoll = {
        entry.id: {target.tfd for target in entry.epfd.tfd} for entry in entries if entry.HasField("epfd")
    }
    pids = sorted(task.ns_pid for task in images.tasks(folder) if images.has_memory(folder, task.ns_pid))
    for pid in pids:
        descriptors = images.descriptors(folder, pid)
        watched_fds = set[int]()
        for descriptor in descriptors:
            # Of the processes that share an epoll set, criu has the first fill it, from its own descriptors.
            watched_fds.update(watched_by_epoll.pop(descriptor.id, ()))
        if any(descriptor.fd in watched_fds and descriptor.id in log_ids for descriptor in descriptors):
            return True
    return False


def give_to_owner(log: Path, owner: int) -> None:
    """Give a new, empty log to the job's owner. A restore's cw-init creates it as root."""
    with suppress(OSError), open_path(log) as file:
        if (file.stat.st_uid, file.stat.st_size) == (0, 0) and file.path.is_file():
            os.chown(file.path, owner, -1)
