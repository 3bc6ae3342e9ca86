"""A container's standard streams, which its runtime opens outside: pipes, fifos, log files, /dev/null.

criu can't look up a file on another namespace's mount, so a take declares these external. A restore puts the
new container's streams in their place.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.runtimes import slurm_tasks
from cw_snapshot.snapshot.runtimes.container import SLURM, Container

NULL = 3
"""The value that stands for /dev/null where 0, 1 and 2 stand for a container's stdin, stdout and stderr."""
_NULL_DEVICE = os.makedev(1, 3)
_GONE = (procfs.ProcessGoneError, OSError)


@dataclass(frozen=True, slots=True)
class ContainerStdio:
    """The pipes and files that a tree has open from outside its container."""

    streams: dict[str, int] = field(default_factory=dict)
    """Maps criu's name for each pipe or file from outside the container, such as `pipe:[123]`, to the
    standard stream that it is: 0, 1, 2, or :data:`NULL` for /dev/null.
    """
    findings: list[Finding] = field(default_factory=list)
    outputs: dict[str, str] = field(default_factory=dict)
    """By their paths, criu's names for the files into which Slurm puts a task's stdout and stderr."""

    @property
    def external(self) -> list[str]:
        """criu's names for the job's standard streams that are files outside the container. criu can't look
        them up, so a dump must declare them with its option `external`.
        """
        return [name for name in self.streams if name.startswith(("file[", "tty["))]


def find_streams(tree: Tree, init: int) -> ContainerStdio:
    """Find the pipes and files that a running tree has open from outside its container, such as its stdout.
    `init` is the container's first process.

    - /dev/null is recorded as such, whoever has it open.
    - The stdout, stderr and piped stdin of `init` or of the tree's root are the container's streams.
    - Any other file from outside that the tree has open causes a refusal.
    """
    stdio = ContainerStdio()
    mountinfo = b""
    with suppress(*_GONE):
        mountinfo = (procfs.PROC / str(tree.root.pid) / "mountinfo").read_bytes()
    mounts = {mount.id for mount in parse_mounts(mountinfo)}
    members = [member.pid for member in tree.living]
    if _released_terminal(init):
        with suppress(*_GONE):
            terminal = (procfs.PROC / f"{init}/fd/1").stat()
            stdio.streams[_terminal_name(terminal.st_rdev, terminal.st_dev)] = 1
    for pid in dict.fromkeys([init, *members]):
        is_task_wrapper = pid == init and _is_slurm_task(init)
        for descriptor, name, file_stat in _external_descriptors(pid, mounts, outputs=is_task_wrapper):
            # stdin can be replaced only if it is a pipe: a new container's input file would start over.
            is_piped_input = descriptor.fd == 0 and stat.S_ISFIFO(file_stat.st_mode)
            is_replaceable = descriptor.fd in (1, 2) or is_piped_input
            is_known = {name, _terminal_name(file_stat.st_rdev, file_stat.st_dev)} & stdio.streams.keys()
            is_other_file = name.startswith("file[") and not is_known
            if stat.S_ISCHR(file_stat.st_mode) and file_stat.st_rdev == _NULL_DEVICE:
                stdio.streams[name] = NULL
            elif is_replaceable and pid in (init, tree.root.pid):
                stdio.streams.setdefault(name, descriptor.fd)
                if is_task_wrapper and stat.S_ISREG(file_stat.st_mode):
                    stdio.outputs[descriptor.target] = name
                # `srun --unbuffered` passes output through a terminal, for which criu has a second name.
                if is_task_wrapper and descriptor.target.startswith("/dev/pts/"):
                    stdio.streams.setdefault(
                        _terminal_name(file_stat.st_rdev, file_stat.st_dev), descriptor.fd
                    )
            elif is_other_file and pid in members:
                stdio.findings.append(_outside_file(pid, descriptor))
    return stdio


def mark_outputs(folder: Path, outputs: Mapping[str, str]) -> None:
    """After a dump, make the `ContainerStdio.outputs` external that criu has recorded by their paths. The
    job would otherwise go on writing to them when it is resumed in another Slurm job.

    If a container has an overlay as its root, criu gives that mount's id to each file that it also finds
    below it, and then misses our name for the file (criu/files.c, fixup_overlayfs).
    """
    if not outputs:
        return
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    written = (entry.reg for entry in entries if entry.reg.flags & images.O_ACCMODE == os.O_WRONLY)
    missed = [reg for reg in written if reg.name in outputs]
    for reg in missed:
        reg.name = outputs[reg.name]
        reg.ext = True
    if missed:
        images.store(folder / "files.img", entries)


def _is_slurm_task(init: int) -> bool:
    """Return whether the container is a Slurm task, whose `init` is our wrapper process.

    Slurm opens a task's output file on the task's own mounts. It still counts as external: others write to it
    too, so a restore must never rewind it.
    """
    with suppress(*_GONE):
        is_wrapper = procfs.read_stat(init).comm == slurm_tasks.REAPER
        return bool(slurm_tasks.step_of(init) if is_wrapper else slurm_tasks.of_pid(init))
    return False


def _outside_file(pid: int, descriptor: procfs.OpenDescriptor) -> Finding:
    return Finding(
        "outside-file",
        Severity.REFUSAL,
        "the job holds a file that was opened outside its container",
        f"pid {pid} fd {descriptor.fd} -> {descriptor.target}",
        "mount the file into the container, and open it there",
    )


def _terminal_name(number: int, device: int) -> str:
    """Return criu's name for a terminal (criu/tty.c, get_tty_driver)."""
    return f"tty[{number:x}:{device:x}]"


def pod_terminal(container: Container) -> str:
    """Return the terminal of a wrapped pod with `tty: true`, or ""."""
    return _released_terminal(container.init) if container.pod else ""


def _released_terminal(init: int) -> str:
    """Return the terminal that a cw-standby has left to its job (native/standby/terminal.h), or ""."""
    with suppress(*_GONE):
        process = procfs.read_stat(init)
        stdout = os.readlink(procfs.PROC / f"{init}/fd/1")
        if process.comm == "cw-standby" and not process.terminal and stdout.startswith("/dev/pts/"):
            return stdout
    return ""


def _remove_terminals(folder: Path, streams: Mapping[str, int]) -> dict[int, str]:
    """Remove the terminals among the streams from criu's images, and return all terminals' names by id."""
    path = folder / "tty-info.img"
    if not any(name.startswith("tty[") for name in streams) or not path.exists():
        return {}
    terminals = images.load(path, "tty", "tty_info_entry")
    names = {terminal.id: _terminal_name(terminal.rdev, terminal.dev) for terminal in terminals}
    images.store(path, [terminal for terminal in terminals if names[terminal.id] not in streams])
    return names


def output_terminals(container: Container | None) -> set[str]:
    """Return the terminal for which a restore gives a job the next container's: a wrapped pod's, or that
    through which `srun --unbuffered` passes a task's output, which is no process's controlling terminal.
    """
    if container and container.pod:
        return {pod_terminal(container)} - {""}
    if container is None or not (container.runtime == SLURM or container.task):
        return set()
    targets = {descriptor.fd: descriptor.target for descriptor in procfs.descriptors(container.init)}
    stdin = targets.get(0, "")
    stdout = targets.get(1, "")
    return set() if stdout == stdin else {stdout}


def _external_descriptors(
    pid: int, mounts: set[int], *, outputs: bool
) -> Iterator[tuple[procfs.OpenDescriptor, str, os.stat_result]]:
    """Yield a process's pipes, and its files on mounts outside `mounts`, each with criu's name for it
    (criu/files-reg.c, dump_one_reg_file).

    :param outputs: also yield its stdout and stderr, wherever they are.
    """
    with suppress(*_GONE):
        for descriptor in sorted(procfs.descriptors(pid), key=lambda descriptor: descriptor.fd):
            link = procfs.PROC / str(pid) / "fd" / str(descriptor.fd)
            with suppress(*_GONE):
                if descriptor.target.startswith("pipe:["):
                    yield descriptor, descriptor.target, link.stat()
                elif descriptor.target.startswith("/") and not descriptor.target.startswith("/memfd:"):
                    match = re.search(r"^mnt_id:\s*(\d+)", procfs.fdinfo(pid, descriptor.fd), re.MULTILINE)
                    if not match:
                        continue
                    mount_id = int(match[1])
                    is_output = outputs and descriptor.fd in (1, 2)
                    if is_output or mount_id not in mounts:
                        file_stat = link.stat()
                        yield descriptor, f"file[{mount_id:x}:{file_stat.st_ino:x}]", file_stat


def _one_ended_pipes(entries: list[Any]) -> dict[int, tuple[str, Any]]:
    """Return criu's name and record, by file id, for each pipe of which the job does not hold both ends."""
    pipes = {entry.id: entry.pipe for entry in entries if entry.HasField("pipe")}
    readable = {pipe.pipe_id for pipe in pipes.values() if (pipe.flags & images.O_ACCMODE) == os.O_RDONLY}
    writable = {pipe.pipe_id for pipe in pipes.values() if (pipe.flags & images.O_ACCMODE) == os.O_WRONLY}
    internal = readable & writable
    return {
        file_id: (f"pipe:[{pipe.pipe_id}]", pipe)
        for file_id, pipe in pipes.items()
        if pipe.pipe_id not in internal
    }


def _possible_streams(entries: list[Any], terminal_names: Mapping[int, str]) -> dict[int, tuple[str, Any]]:
    """Return criu's name and record, by file id, for each entry of files.img that may be a stream."""
    external = {entry.id: (entry.reg.name, entry.reg) for entry in entries if entry.reg.ext}
    fifos = {entry.id: external[entry.fifo.regf_id] for entry in entries if entry.fifo.regf_id in external}
    terminals = {
        entry.id: (terminal_names.get(entry.tty.tty_info_id, ""), entry.tty)
        for entry in entries
        if entry.HasField("tty")
    }
    return external | fifos | terminals | _one_ended_pipes(entries)


def reconnect(folder: Path, streams: Mapping[str, int], *, has_terminal: bool = False) -> dict[str, int]:
    """Edit criu's images so that the job inherits the new container's stdin, stdout and stderr. Return a map
    for criu's option `inherit_fd`: from each name that the images now use to its stream (0, 1 or 2).

    The streams are recorded as external files, even if they were pipes, because criu reopens an inherited
    pipe as root and with the image's flags (criu/pipes.c, open_pipe). That fails for a socket, and could give
    the job write access to a file that the container may only read.

    :param has_terminal: whether the new container has a :func:`pod_terminal`. The old one then stays a
        terminal in the images. criu restores its settings, its session and its foreground group.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    inherit_fds = {}
    terminal_names = {}
    if has_terminal:
        inherit_fds = {name: stream for name, stream in streams.items() if name.startswith("tty[")}
    else:
        terminal_names = _remove_terminals(folder, streams)

    replacements = {}
    for file_id, (name, old) in _possible_streams(entries, terminal_names).items():
        stream = streams.get(name)
        if stream is None:
            continue
        path = os.devnull if stream == NULL else f"/proc/cw-stdio/{stream}"
        reg = {"id": file_id, "flags": old.flags, "pos": 0, "fown": old.fown, "name": path}
        replacements[file_id] = images.message("fdinfo", "file_entry")(
            type=images.FD_REG, id=file_id, reg=reg
        )
        if stream != NULL:
            replacements[file_id].reg.ext = True
            inherit_fds[path.removeprefix("/")] = stream
    images.store(folder / "files.img", [replacements.get(entry.id, entry) for entry in entries])
    images.set_descriptor_type(folder, replacements, images.FD_REG)
    return inherit_fds
