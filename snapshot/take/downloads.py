"""Finds, in criu's images, the processes that download into a pipe, as in `curl URL | python train.py`.

A restore resets the connection, and such a process exits. Its reader then gets a clean end of file, and takes
a part of the data for all of it. A program that downloads by itself gets an error instead, and may reconnect.

A training whose output goes through `tee`, or to its launcher, also has a pipe and connections. So has each
helper that inherits that output, such as wandb's service. The rules in :func:`is_download` tell them apart.
"""

from __future__ import annotations

import os
import re
import socket
import stat
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from posixpath import basename
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import LOSS, Finding, Severity
from cw_snapshot.snapshot.kernel.net.tcp_diag import RECEIVING
from cw_snapshot.snapshot.network.tcp.in_transit import PortPair

_TRANSFER_TOOLS = frozenset(
    {"curl", "wget", "aws", "s3cmd", "s5cmd", "gsutil", "gcloud", "azcopy", "rclone", "mc", "ais"}
    | {"ssh", "nc", "ncat", "netcat", "socat"}
)
_LOG_FILTERS = frozenset({"tee", "ts", "logger", "stdbuf", "grep", "sed", "awk", "gawk", "mawk", "cat"})
_SHELLS = frozenset({"sh", "bash", "dash", "zsh"})
_ONE_TRY = re.compile(r"(?:^| )(?:--tries[= ]|-[a-zA-Z]*t ?)1(?: |$)")
_STDOUT = 1
_STDERR = 2


@dataclass(slots=True)
class PipeUser:
    """A dumped process, with its pipes and connections. Pipes and FIFOs are named by criu's `pipe_id`."""

    pid: int
    name: str
    threads: int = 1
    reads: set[int] = field(default_factory=set)
    writes: dict[int, int] = field(default_factory=dict)
    """By descriptor."""
    connections: list[PortPair] = field(default_factory=list)
    """Those on which it may still get data from outside the job."""
    has_file: bool = False
    """Whether it has a regular file open, other than its standard streams and appended logs."""
    resumes: bool = False
    """Whether it is known to continue a download that was reset."""


def is_download(process: PipeUser, others: Sequence[PipeUser], transfers: Collection[PortPair]) -> bool:
    """Return whether a process passes data from outside the job into a pipe.

    :param transfers: the connections that were not idle just before the pause.
    """
    if process.resumes or not process.connections:
        return False
    # These have no connections but for their transfer, so one that stalls counts too. With a file open, they
    # copy that file, and their exit status tells of a failure.
    is_piping_tool = process.name in _TRANSFER_TOOLS and not process.has_file
    if is_piping_tool and any(_has_reader(pipe, process, others) for pipe in _own_outputs(process, others)):
        return True

    output = process.writes.get(_STDOUT)
    if output is None or _is_log(output, process, others):
        return False
    # Trainings and services have threads, and keep idle connections for later. A small script does neither.
    is_transferring = process.threads == 1 or any(ports in transfers for ports in process.connections)
    return is_transferring and _has_reader(output, process, others)


def _has_reader(pipe: int, writer: PipeUser, others: Sequence[PipeUser]) -> bool:
    """Return whether a pipe leads to another process of the job, and not back to its writer."""
    return pipe not in writer.reads and any(pipe in other.reads for other in others)


def _own_outputs(process: PipeUser, others: Sequence[PipeUser]) -> set[int]:
    """Return the pipes into which only this process writes, apart from one that is only for its errors."""
    pipes = set(process.writes.values())
    errors = process.writes.get(_STDERR)
    if errors is not None and errors != process.writes.get(_STDOUT):
        pipes.remove(errors)
    return pipes - {pipe for other in others if other.name not in _SHELLS for pipe in other.writes.values()}


def _is_log(pipe: int, writer: PipeUser, others: Sequence[PipeUser]) -> bool:
    """Return whether a pipe leads only to whoever gets the writer's errors, or to filters like `tee`."""
    errors = writer.writes.get(_STDERR)
    for reader in (other for other in others if pipe in other.reads):
        if errors is not None and errors in reader.reads:
            continue
        if reader.name not in _LOG_FILTERS:
            return False
        next_pipe = reader.writes.get(_STDOUT)
        if next_pipe and not _is_log(next_pipe, writer, [other for other in others if other is not reader]):
            return False
    return True


def downloads(
    folder: Path,
    commands: Mapping[int, Sequence[str]],
    transfers: Collection[PortPair],
    within_job: Collection[PortPair] = (),
) -> list[PipeUser]:
    """Return the processes in criu's images that download into a pipe.

    :param commands: the processes' arguments, by their pids in the images.
    :param within_job: the connections that lead to the job's other trees.
    """
    entries = {entry.id: entry for entry in images.load(folder / "files.img", "fdinfo", "file_entry")}
    connected = {file_id: entry.isk for file_id, entry in entries.items() if entry.isk.dst_port}
    inside = {(sock.dst_port, sock.src_port) for sock in connected.values()}.union(within_job)
    outside = {
        file_id: (sock.src_port, sock.dst_port)
        for file_id, sock in connected.items()
        if sock.proto == socket.IPPROTO_TCP
        and sock.state in RECEIVING
        and (sock.src_port, sock.dst_port) not in inside
    }
    tasks = images.tasks(folder) if outside else []
    if len(tasks) < 2:
        return []
    processes = [
        _pipe_user(folder, task, entries, outside, commands.get(task.ns_pid, ()))
        for task in tasks
        if images.has_memory(folder, task.ns_pid)
    ]
    return [
        process
        for process in processes
        if is_download(process, [other for other in processes if other is not process], transfers)
    ]


def _pipe_user(
    folder: Path,
    task: images.DumpedTask,
    entries: Mapping[int, Any],
    outside: Mapping[int, PortPair],
    command: Sequence[str],
) -> PipeUser:
    (core,) = images.load(folder / f"core-{task.ns_pid}.img", "core", "core_entry")
    process = PipeUser(task.ns_pid, os.fsdecode(core.tc.comm), len(task.threads))
    for descriptor in images.descriptors(folder, task.ns_pid):
        entry = entries[descriptor.id]
        if descriptor.id in outside:
            process.connections.append(outside[descriptor.id])
        elif entry.HasField("pipe"):
            _add_pipe(process, descriptor.fd, entry.pipe.pipe_id, entry.pipe.flags)
        elif entry.HasField("fifo"):
            _add_pipe(process, descriptor.fd, entry.fifo.pipe_id, entries[entry.fifo.regf_id].reg.flags)
        elif descriptor.fd > _STDERR and stat.S_ISREG(entry.reg.mode):
            process.has_file |= not entry.reg.flags & os.O_APPEND
    if process.name == "wget":
        # GNU wget tries 20 times, and goes on at its offset. BusyBox's applet of that name gives up.
        (mm,) = images.load(folder / f"mm-{task.ns_pid}.img", "mm", "mm_entry")
        is_gnu = basename(os.fsdecode(entries[mm.exe_file_id].reg.name)) != "busybox"
        process.resumes = is_gnu and not _ONE_TRY.search(" ".join(command))
    return process


def _add_pipe(process: PipeUser, fd: int, pipe: int, flags: int) -> None:
    if flags & images.O_ACCMODE == os.O_WRONLY:
        process.writes[fd] = pipe
    else:
        process.reads.add(pipe)


def finding_about(process: PipeUser) -> Finding:
    _, remote_port = process.connections[0]
    return Finding(
        "piped-download",
        Severity.WARNING,
        "a process downloads into a pipe: after a restore, its reader would take a part of the data for all",
        f"the job's pid {process.pid} ({process.name}), from port {remote_port}",
        "download with wget, which goes on where it was cut, or fetch whole files before reading them",
        variant=LOSS,
    )
