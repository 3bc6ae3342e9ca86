"""Building the metadata that a snapshot's manifest stores about a tree, for `show` and for a restore."""

from __future__ import annotations

import ipaddress
import json
import os
import re
import socket
import struct
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.files import locked_files
from cw_snapshot.snapshot.files.access import access_modes
from cw_snapshot.snapshot.files.job_log import log_pipe
from cw_snapshot.snapshot.files.proc_sys import cgroup_files, open_files
from cw_snapshot.snapshot.files.records import FileRecord, directories
from cw_snapshot.snapshot.files.take.required_paths import TEMPORARY_KEY, RequiredPath
from cw_snapshot.snapshot.images.metadata import platform_info, privileges
from cw_snapshot.snapshot.images.metadata.schema import SCHEMA
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import queues
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.memory.families import ForkFamily
from cw_snapshot.snapshot.network.socket_peers import streaming_inodes

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import (
        LiveSocketJson,
        ProcessJson,
        SocketEndsJson,
        TreeMetadata,
    )

BEGAN = "CW_JOB_BEGAN"
"""The environment variable in which a restored job's cw-init keeps the time when the job first started, which
/proc no longer shows.
"""
_TEMPORARY = "CW_JOB_TEMPORARY"
"""The environment variable in which a restored job's cw-init keeps what distinguishes the job's temporary
folders from others. It is a JSON pair: the job's first start in milliseconds, and the folders that were not
the job's at its last take.
"""
_OWN_LOG = re.compile(r"/jobs/[^/]+/\d+/output\.log$")

_PROTOCOLS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_TCP_STATES = {1: "established", 7: "closed", 10: "listening"}
"""The names of TCP states by their numbers (include/net/tcp_states.h)."""


def process_metadata(member: TreeProcess) -> ProcessJson:
    """Return what the snapshot's metadata records about one running process: its name, command line,
    environment, uid, thread count and resident size. Reading them from /proc is slow, so call it before the
    pause.
    """
    proc_folder = Path(f"/proc/{member.pid}")
    status = procfs.status(member.pid)
    return {
        "pid": member.ns_pid,
        "comm": procfs.read_stat(member.pid).comm,
        "cmdline": read_proc_strings(proc_folder / "cmdline"),
        "environment": read_proc_strings(proc_folder / "environ"),
        "uid": int(status["Uid"].split()[0]),
        "threads": int(status["Threads"]),
        "rss_bytes": int(status.get("VmRSS", "0 kB").split()[0]) * 1024,
    }


def process_metadata_from_images(folder: Path, task: images.DumpedTask) -> ProcessJson:
    """Return a process's pid, name, uid and thread count from criu's images. This is for a process that
    started after we had read the others from /proc, just before the pause.
    """
    facts: ProcessJson = {"pid": task.ns_pid}
    if images.has_memory(folder, task.ns_pid):
        (core,) = images.load(folder / f"core-{task.ns_pid}.img", "core", "core_entry")
        comm = core.tc.comm  # bytes if the kernel truncated the name inside a character
        if isinstance(comm, bytes):
            comm = comm.decode(errors="replace")
        facts |= {"comm": comm, "uid": core.thread_core.creds.uid, "threads": len(task.threads)}
    return facts


def read_proc_strings(path: Path) -> list[str]:
    """Return the NUL-separated words of a file in /proc; none if the process has exited."""
    try:
        return [word.decode(errors="replace") for word in path.read_bytes().split(b"\0") if word]
    except OSError:
        return []


@dataclass(frozen=True, slots=True)
class RootProcessInfo:
    """What a take needs to know about the root process of a tree."""

    shell_job: bool
    """True if the tree's root process is no session leader, as after a plain `python train.py &`. criu then
    needs its option `--shell-job`.
    """
    stdio: dict[str, str]
    """Where the root process's descriptors 0, 1 and 2 lead, as their links in /proc/PID/fd read."""
    began: float
    """When the job's first incarnation started, in seconds since 1970."""
    uid: int
    shared_folders: Collection[str] = ()
    """Folders that are not the job's, even if newer: ours, and those that a restore may have made."""
    cgroups: cgroup_files.CgroupView = cgroup_files.CgroupView()  # noqa: RUF009 (frozen)
    """The cgroups of the tree's root process. They are read before the pause, in case the job exits right
    after it.
    """
    given: tuple[str, ...] = ()
    """The paths of the files that the superuser opened as the job's stdin, stdout or stderr. A restore
    reopens them even if the job's owner could not.
    """
    log: log_pipe.LogPipe | None = None
    """The pipe through which the job's output goes to cw-init and on to the log file; None if there is none.
    :attr:`stdio` names the log file in place of this pipe.
    """
    started: float = 0
    """When this incarnation started, in seconds since 1970."""


def root_process_info(root: TreeProcess) -> RootProcessInfo:
    """Read what a take needs to know about a tree's root process.

    For a restored job, /proc shows the time of the restore as its start. Its first start, and the other facts
    that must outlast a restore, come from the environment of its parent, cw-init (:func:`init_variables`).
    """
    stdio = {
        str(descriptor.fd): descriptor.target
        for descriptor in procfs.descriptors(root.pid)
        if descriptor.fd <= 2
    }
    log = log_pipe.of_root(root.pid)
    if log:
        stdio = {fd: log.path if target == log.pipe else target for fd, target in stdio.items()}

    stat = procfs.read_stat(root.pid)
    since_boot = stat.starttime / os.sysconf("SC_CLK_TCK")
    began = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + since_boot
    began -= 0.02  # file times lag the clock by up to a tick (time(7))
    started = began
    # Only a restored job's cw-init has `BEGAN` and `_TEMPORARY`. For other jobs, parsing them fails.
    with suppress(ValueError):
        began = min(began, int(_environment_variable(stat.ppid, BEGAN)))

    uid = int(procfs.status(root.pid)["Uid"].split()[0])
    # The folders above the job's log belong to the state directory, and so are not the job's.
    logs = filter(_OWN_LOG.search, [*stdio.values(), log.path if log else ""])
    shared_folders = {str(folder) for path in logs for folder in Path(path).parents}
    with suppress(ValueError, TypeError, OverflowError):
        began_ms, folders = json.loads(_environment_variable(stat.ppid, _TEMPORARY))
        # This time is more exact: `BEGAN` was rounded down to whole seconds.
        began = min(began + 1, int(began_ms) / 1000)
        shared_folders.update(map(str, folders))

    given = access_modes.given_streams(
        stdio, _init_command(stat.ppid), _environment_variable(stat.ppid, access_modes.GIVEN_VARIABLE)
    )
    cgroups = cgroup_files.of_processes([root.pid])
    return RootProcessInfo(
        stat.session != root.pid, stdio, began, uid, shared_folders, cgroups, tuple(given), log, started
    )


def init_variables(metadata: TreeMetadata, given: Iterable[str]) -> dict[str, str]:
    """Return the environment variables for a restored job's cw-init. They keep, for later takes to read, when
    the job first started and which files the superuser opened as its standard streams.
    """
    temporary = metadata.get(TEMPORARY_KEY, {})
    return {
        BEGAN: str(metadata.get("began", "")),
        _TEMPORARY: json.dumps([temporary.get("began_ms"), temporary.get("shared")]),
        access_modes.GIVEN_VARIABLE: json.dumps(sorted(given)),
    }


def _init_command(pid: int) -> list[str] | None:
    """Return the command line of a cw-init; None for another process."""
    command = read_proc_strings(procfs.PROC / str(pid) / "cmdline")
    if not command or Path(command[0]).name != "cw-init":
        return None
    # Any process can give itself that name, so it must also be root's.
    with suppress(procfs.ProcessGoneError):
        real_uid = procfs.status(pid)["Uid"].split()[0]
        if real_uid == "0":
            return command
    return None


def _environment_variable(pid: int, name: str) -> str:
    pairs = (word.partition("=") for word in read_proc_strings(procfs.PROC / str(pid) / "environ"))
    return next((value for key, _, value in pairs if key == name), "")


def metadata(
    folder: Path,
    tree: Tree,
    criu: Criu,
    processes: Sequence[ProcessJson],
    files: Sequence[FileRecord],
    places: Iterable[RequiredPath],
    root: RootProcessInfo,
    families: Sequence[ForkFamily],
) -> TreeMetadata:
    """Return the metadata of a tree's manifest.

    :param folder: criu's images.
    :param processes: what :func:`process_metadata` found, for processes that are still in the tree.
    :param places: the folders, FIFOs and socket paths that a restore needs or recreates.
    :param families: the groups of forked processes whose shared pages are stored only once.
    """
    tasks = {task.ns_pid: task for task in images.tasks(folder)}
    process_by_pid = {process["pid"]: process for process in processes}
    shared_bytes = {
        member: len(addresses) * procfs.PAGE_SIZE
        for family in families
        for member, addresses in family.members.items()
    }
    return {
        "schema": SCHEMA,
        "platform": platform_info.describe_machine(criu),
        "root": tree.root.ns_pid,
        "uids": privileges.uids_in_images(folder),
        "began": max(0, int(root.began)),
        "shell_job": root.shell_job,
        "stopped_before": [member.ns_pid for member in tree.members if member.pid in tree.stopped_before],
        "processes": [
            {
                **(
                    process_by_pid.get(member.ns_pid)
                    or process_metadata_from_images(folder, tasks[member.ns_pid])
                ),
                "parent": tasks[member.ns_pid].parent,
                "zombie": member.zombie,
                "family_bytes": shared_bytes.get(member.ns_pid, 0),
            }
            for member in tree.members
        ],
        "files": [record.to_json() for record in files],
        locked_files.KEY: locked_files.locked_paths(folder, files),
        "directories": directories(folder),
        "places": [place.to_json() for place in places],
        "sockets": sockets(folder),
        "stdio": dict(root.stdio),
        access_modes.GIVEN: list(root.given),
        access_modes.KEY: access_modes.of_non_regular_files(folder),
        **open_files.to_metadata(
            open_files.from_images(folder, root.cgroups, [member.pid for member in tree.living])
        ),
    }


def sockets(folder: Path) -> list[SocketEndsJson]:
    """Return the kind, state and endpoints of each socket in criu's images, as text."""
    descriptions: list[SocketEndsJson] = []
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        if entry.HasField("isk"):
            isk = entry.isk
            is_tcp = isk.proto == socket.IPPROTO_TCP
            descriptions.append(
                {
                    "kind": _PROTOCOLS.get(isk.proto, f"ip proto {isk.proto}"),
                    "state": _TCP_STATES.get(isk.state, str(isk.state)) if is_tcp else "",
                    "local": f"{_address(isk.src_addr)}:{isk.src_port}",
                    "remote": f"{_address(isk.dst_addr)}:{isk.dst_port}" if isk.dst_port else "",
                }
            )
        elif entry.HasField("usk"):
            name = bytes(entry.usk.name).rstrip(b"\0").replace(b"\0", b"@").decode(errors="replace")
            descriptions.append({"kind": "unix", "state": "", "local": name, "remote": ""})
    return descriptions


def freely_bound_addresses(folder: Path) -> set[str]:
    """Return the local addresses of the sockets in criu's images that have IP_FREEBIND."""
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    return {_address(entry.isk.src_addr) for entry in entries if entry.isk.ip_opts.freebind}


def live_sockets(pid: int, links: Collection[str]) -> list[LiveSocketJson]:
    """Return the kind, state and endpoints of each TCP and UDP socket of a running tree, from /proc/PID/net
    (Documentation/networking/proc_net_tcp.rst). The format is that of :func:`sockets`, with `idle` added.

    :param links: the targets of the tree's links in /proc/PID/fd, such as `socket:[123]`.
    """
    descriptions: list[LiveSocketJson] = []
    streams = streaming_inodes(pid)
    for name in ("tcp", "tcp6", "udp", "udp6"):
        with suppress(FileNotFoundError):  # no IPv6
            for row in procfs.socket_rows(pid, name):
                inode = row[9]
                if f"socket:[{inode}]" in links:
                    _slot, local_hex, remote_hex, state_hex, *_ = row
                    kind = name.removesuffix("6")
                    state = int(state_hex, 16)
                    remote = _endpoint(remote_hex)
                    descriptions.append(
                        {
                            "kind": kind,
                            "state": _TCP_STATES.get(state, str(state)) if kind == "tcp" else "",
                            "local": _endpoint(local_hex),
                            "remote": "" if remote.endswith(":0") else remote,
                            "idle": queues.is_idle_row(row) and int(inode) not in streams,
                        }
                    )
    return descriptions


def _endpoint(text: str) -> str:
    """Format an ADDRESS:PORT from /proc/net, where both are in hex, and the address is in 32-bit words."""
    digits, port = text.split(":")
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    return f"{_address(words)}:{int(port, 16)}"


def _address(words: Sequence[int]) -> str:
    """Format an address that criu stores as 32-bit words whose bytes are in network order."""
    raw = struct.pack(f"={len(words)}I", *words)
    try:
        address = ipaddress.ip_address(raw)
    except ValueError:
        return "?"
    mapped = getattr(address, "ipv4_mapped", None)
    return str(mapped or address)
