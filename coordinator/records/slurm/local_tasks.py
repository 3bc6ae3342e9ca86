"""Reads the state of a cw-task, our wrapper around each Slurm task, and marks it as adopted or saved.

A task is *adopted* once an agent has recorded it as a tree of a job, and *saved* when `take --stop` is about
to kill it after a snapshot.
Both go through a memfd of the wrapper (native/slurm/supervisor.c). So a task starts without any agent, and
learns that it was saved even if the agent has died since. The task's user can write anything to the memfd,
but that affects only that user's job.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.snapshot.kernel import procfs

ADOPTED = b"A"
SAVED = b"S"
JUDGED = b"J"
"""Makes an adopted task that has failed ask `exit`, also without GPUs."""
EXCHANGED = b"X"
"""Makes a waiting task take the death of the command that it has started afresh for the turn of its tree."""
AFRESH = "afresh"
_MEMFD_NAME = "/memfd:cw-task (deleted)"
_WITHHOLDS_EXIT = "/memfd:cw-task-withholds-exit (deleted)"
"""A wrapper that has this empty memfd asks the question `exit`. That of c2abaf65 does not."""
_START = re.compile(r"/memfd:cw-task-start ([0-9]{1,9}) ")
"""Begins the name of another empty memfd, with the number of the wrapper's container."""
_OWN_SIGNAL = re.compile(r"/memfd:cw-task-own-signal ([1-9][0-9]?) ([0-9]{1,5}) ([01]) ")
"""Likewise, with the fields of `OwnSignal`."""
_HOOK = "/memfd:cw-task-same-step (deleted)"
_MIRROR = "/memfd:cw-task-mirror (deleted)"
"""Empty memfds of a wrapper that has given its task the same-step hook, and a mirror."""
_LAUNCH = "/memfd:cw-task-launch (deleted)"
"""An empty memfd that a wrapper makes as it starts its command."""
_SIGNALS = "/memfd:cw-task-signals (deleted)"
"""A memfd that grows with each signal for the task. Wrappers of older releases have none."""
_MOST_BYTES = 64 << 10
_STATES = {"w": "waiting", "f": AFRESH, "s": "started", "r": "restored", "t": "terminating", "e": "exited"}
_HEAD = re.compile(
    r"(?P<state>[wfsrte])(?P<mark>.) 1 (?P<restarts>\d{1,9}) (?P<rank>\d{1,9}) (?P<size>\d{1,9}) "
    r"(?P<tether>-?\d{1,9}) (?P<gpu>[01]) (?P<wait_seconds>\d{1,9}) (?P<choice>\w+)",
    re.ASCII,
)
"""The memfd's first string, in version 1. The command's arguments follow, and each string ends in a NUL."""
_MARK_OFFSET = 1


@dataclass(frozen=True, slots=True)
class OwnSignal:
    """What a job has asked for with `sbatch --signal`."""

    number: int
    seconds: int
    """How long before the time limit it is due."""
    is_for_script: bool
    """Whether Slurm sends it to the batch script, and not to the steps (`B:`)."""


@dataclass(frozen=True, slots=True)
class WrapperFacts:
    """What a wrapper has written to its memfd."""

    state: str
    """`waiting` for the decision after a requeue, `afresh` while its command runs meanwhile, `started`,
    `restored`, `terminating` after a SIGTERM or another notice, or `exited` while it withholds the command's
    exit.
    """
    is_saved: bool
    restarts: int
    """How often Slurm has requeued the job. Only a batch script's wrapper knows."""
    rank: int
    size: int
    tether: int
    """The wrapper's descriptor of the socket that connects it to a restored tree's cw-init."""
    gpu: bool
    wait_seconds: int
    choice: str
    """The value of `--snapshot`."""
    command: list[str]
    withholds_exit: bool = False
    is_marked: bool = False
    """Whether it is adopted or saved."""
    container: int = 0
    """As in `TaskStart`. With a number, this is an inner wrapper: one in a container that another's command
    has started.
    """
    own_signal: OwnSignal | None = None
    """None as well for a batch script that does not get it, an inner wrapper, and one of an older release."""
    has_hook: bool = False
    has_mirror: bool = False
    began: float = 0
    """When the wrapper has started its command, in seconds since 1970; 0 if it does not say."""


def parse(data: bytes) -> WrapperFacts | None:
    first, *command = data.decode(errors="replace").removesuffix("\0").split("\0")
    head = _HEAD.fullmatch(first)
    if head is None:
        return None
    return WrapperFacts(
        state=_STATES[head["state"]],
        is_saved=head["mark"].encode() == SAVED,
        restarts=int(head["restarts"]),
        rank=int(head["rank"]),
        size=int(head["size"]),
        tether=int(head["tether"]),
        gpu=head["gpu"] == "1",
        wait_seconds=int(head["wait_seconds"]),
        choice=head["choice"],
        command=command,
        is_marked=head["mark"].encode() in (ADOPTED, JUDGED, SAVED),
    )


def read(pid: int) -> WrapperFacts | None:
    """Return a wrapper's facts, given the pid of its process cw-reaper; None for any other process."""
    with dropping(OSError, procfs.ProcessGoneError), _open_memfd(pid) as fd:
        facts = parse(os.pread(fd, _MOST_BYTES, 0))
        names = {descriptor.target: descriptor.fd for descriptor in procfs.descriptors(pid)}
        withholds_exit = _WITHHOLDS_EXIT in names
        container = next((int(start[1]) for start in map(_START.match, names) if start), 0)
        fields = next(filter(None, map(_OWN_SIGNAL.match, names)), None)
        own = OwnSignal(int(fields[1]), int(fields[2]), fields[3] == "1") if fields else None
        began = (procfs.PROC / f"{pid}/fd/{names[_LAUNCH]}").stat().st_ctime if _LAUNCH in names else 0
        facts = facts and replace(facts, has_hook=_HOOK in names, has_mirror=_MIRROR in names, began=began)
        return facts and replace(facts, withholds_exit=withholds_exit, container=container, own_signal=own)
    return None


def count_signals(pid: int) -> int:
    """Return a number that grows with each signal for a wrapper's task; 0 for any other process."""
    with dropping(OSError, procfs.ProcessGoneError):
        for descriptor in procfs.descriptors(pid):
            if descriptor.target == _SIGNALS:
                return (procfs.PROC / f"{pid}/fd/{descriptor.fd}").stat().st_size
    return 0


def leave_mark(pid: int, mark: bytes) -> None:
    """Write a mark to a wrapper's memfd. Do nothing to any other process, such as a cw-standby."""
    with dropping(OSError, procfs.ProcessGoneError), _open_memfd(pid) as fd:
        os.pwrite(fd, mark, _MARK_OFFSET)


@contextmanager
def _open_memfd(pid: int) -> Iterator[int]:
    """Open a wrapper's memfd, or raise FileNotFoundError if the process has none."""
    memfds = (descriptor.fd for descriptor in procfs.descriptors(pid) if descriptor.target == _MEMFD_NAME)
    number = next(memfds, -1)  # no process has a descriptor -1, so opening it fails
    with ExitStack() as stack:
        # The user may have put another file under that number by now, which root must not open. O_PATH pins
        # the file without opening it, so that it can be checked first.
        handle = os.open(procfs.PROC / f"{pid}/fd/{number}", os.O_PATH)
        stack.callback(os.close, handle)

        # An ordinary file can imitate the name, but not the device on which the kernel keeps memfds.
        own_memfd = os.memfd_create("sample")
        stack.callback(os.close, own_memfd)
        if os.fstat(handle).st_dev != os.fstat(own_memfd).st_dev:
            raise FileNotFoundError(_MEMFD_NAME)
        if os.readlink(f"/proc/self/fd/{handle}") != _MEMFD_NAME:
            raise FileNotFoundError(_MEMFD_NAME)
        fd = os.open(f"/proc/self/fd/{handle}", os.O_RDWR | os.O_NONBLOCK)
        stack.callback(os.close, fd)
        yield fd
