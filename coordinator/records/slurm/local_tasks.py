"""Reads what a cw-task says about itself, and leaves it a mark (native/slurm/supervisor.c).

Both go through a memfd of that process. So a task starts without any agent, and learns that it was saved
even if the agent has died since. Its user can write anything there, which concerns only that user's job.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.snapshot.kernel import procfs

ADOPTED = b"A"
SAVED = b"S"
_MEMFD_NAME = "/memfd:cw-task (deleted)"
_MOST_BYTES = 64 << 10
_STATES = {"w": "waiting", "s": "started", "r": "restored", "t": "terminating"}
_HEAD = re.compile(
    r"([wsrt])(.) 1 (\d{1,9}) (\d{1,9}) (\d{1,9}) (-?\d{1,9}) ([01]) (\d{1,9}) (\w+)", re.ASCII
)


@dataclass(frozen=True, slots=True)
class WrapperFacts:
    state: str
    """`waiting` for the decision after a requeue, `started`, `restored`, or `terminating` after a SIGTERM."""
    is_saved: bool
    restarts: int
    """How often Slurm has requeued the job. Only a batch script's wrapper knows."""
    rank: int
    size: int
    tether: int
    gpu: bool
    wait_seconds: int
    choice: str
    """The value of `--snapshot`."""
    command: list[str]


def parse(data: bytes) -> WrapperFacts | None:
    first, *command = data.decode(errors="replace").removesuffix("\0").split("\0")
    head = _HEAD.fullmatch(first)
    if head is None:
        return None
    restarts, rank, size, tether, gpu, wait = map(int, head.groups()[2:8])
    is_saved = head[2].encode() == SAVED
    return WrapperFacts(
        _STATES[head[1]], is_saved, restarts, rank, size, tether, bool(gpu), wait, head[9], command
    )


def read(pid: int) -> WrapperFacts | None:
    """Return the facts of a cw-task's reaper; None for any other process."""
    with dropping(OSError, procfs.ProcessGoneError), _open_memfd(pid) as fd:
        return parse(os.pread(fd, _MOST_BYTES, 0))
    return None


def leave_mark(pid: int, mark: bytes) -> None:
    """Does nothing to any other process, such as a cw-standby."""
    with dropping(OSError, procfs.ProcessGoneError), _open_memfd(pid) as fd:
        os.pwrite(fd, mark, 1)


@contextmanager
def _open_memfd(pid: int) -> Iterator[int]:
    number = next((held.fd for held in procfs.descriptors(pid) if held.target == _MEMFD_NAME), -1)
    with ExitStack() as stack:
        # The user may have put another file there by now, which root must not open.
        handle = os.open(procfs.PROC / f"{pid}/fd/{number}", os.O_PATH)
        stack.callback(os.close, handle)
        sample = os.memfd_create("sample")
        stack.callback(os.close, sample)
        if (
            os.fstat(handle).st_dev != os.fstat(sample).st_dev
            or os.readlink(f"/proc/self/fd/{handle}") != _MEMFD_NAME
        ):
            raise FileNotFoundError(_MEMFD_NAME)
        fd = os.open(f"/proc/self/fd/{handle}", os.O_RDWR | os.O_NONBLOCK)
        stack.callback(os.close, fd)
        yield fd
