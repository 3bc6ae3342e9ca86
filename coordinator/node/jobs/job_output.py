"""Writes lines of ours to a job's own output.

No file is opened by a name that the job's user could change, and none is written with root's rights.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import ExitStack

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.job_log import log_pipe
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as
from cw_snapshot.snapshot.runtimes import lookup

_STDERR = 2


def tell_job(lines: Iterable[str], standby: str, root_pid: int = 0) -> None:
    """Write lines to a job's output. A failure is ignored. It may block for as long as nobody reads that.

    :param standby: the job's cw-standby or cw-task, as PID-STARTTIME; "" if it has none.
    :param root_pid: the running root process of a job without a standby.
    """
    # The job chooses parts of a line, and a log may be shown on somebody else's terminal.
    encoded_lines = [f"cw-snapshot: {_printable(line)}\n".encode() for line in lines]
    if not encoded_lines:
        return
    with dropping(OSError, CwError):
        if standby:
            pid, _, starttime = standby.partition("-")
            write_to_stderr(int(pid), int(starttime), encoded_lines)
            return
        pipe = log_pipe.of_root(root_pid)
        if pipe:
            _write_to_init(pipe.init, encoded_lines)
            return
        container = lookup.of_pid(root_pid)
        if container:  # restored into a container without a standby
            write_to_stderr(container.init, procfs.read_stat(container.init).starttime, encoded_lines)


def _printable(line: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in line)


def _write_to_init(init: int, lines: Sequence[bytes]) -> None:
    """Write into the pipe that a cw-init copies to the log, so that the log's size limits apply."""
    fd = os.open(procfs.PROC / str(init) / "fd/0", os.O_WRONLY | os.O_CLOEXEC)
    try:
        _write(fd, lines)
    finally:
        os.close(fd)


def write_to_stderr(pid: int, starttime: int, lines: Sequence[bytes]) -> None:
    """Write to the stderr of a container's process, as far as that process could.

    Its owner may have put anything there. So we write through a copy of its descriptor, which has its access
    mode, and with its ids. A socket or a device gets nothing: it could still tell that root is the writer.
    """
    with ExitStack() as opened:
        process_rights = rights.of_process(pid)
        fd = procfs.copy_descriptor(pid, _STDERR)
        opened.callback(os.close, fd)
        mode = os.fstat(fd).st_mode
        if not procfs.is_running(pid, starttime):  # the pid may be another process's by now
            return
        if stat.S_ISFIFO(mode) or stat.S_ISREG(mode):
            call_as(
                Credentials(process_rights.uid, process_rights.gid, process_rights.groups),
                lambda: _write(fd, lines),
            )


def _write(fd: int, lines: Sequence[bytes]) -> None:
    for line in lines:  # one write each, which a pipe does not mix with the job's up to 4 KiB (pipe(7))
        os.write(fd, line)
