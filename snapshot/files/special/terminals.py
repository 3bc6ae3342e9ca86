"""Checks and renumbers a job's terminals. criu can restore a pseudo-terminal whose master is in the job, as
with tmux, script and pexpect.
"""

from __future__ import annotations

import fcntl
import logging
import os
import re
import stat
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from itertools import count
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.session import CriuFailedError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path, stat_path
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.work_folder import private_base_folder

_log = logging.getLogger(__name__)

_MASTERS = ("/dev/ptmx", "/dev/pts/ptmx")
_MASTER_DEVICE = os.makedev(5, 2)
_SLAVE_MAJOR = 136
_TIOCGPTN = 0x80045430
"""The ioctl that returns a master's number in /dev/pts."""
_TERMINALS_IMAGE = "tty-info.img"
_LOCK_POLL_SECONDS = 0.01
_MAX_INDEX_GAP = 32
"""How many pseudo-terminals criu opens at most to get a wanted number in /dev/pts (criu/tty.c,
__pty_open_ptmx_index). So it can restore a terminal only if its number is less than this far above the lowest
free one.
"""
_CRIU_LACKS_NUMBER = "with specified index"
"""Part of what the same function logs when it gives up. criu has no error code for that."""


class TerminalNumberTakenError(CwError):
    """criu could not get the number in /dev/pts for one of the job's terminals, because other programs opened
    or closed terminals at the same time.

    Fix: try again. If that keeps failing, stop the program that opens and closes terminals on this node.
    """

    code = "terminal-number-taken"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE


def findings(facts: Sequence[ProcessInfo], replaced: Collection[str] = ()) -> Iterator[Finding]:
    """Yield a refusal for each terminal that a restore could not recreate.

    :param replaced: the terminals for which a restore gives the job another output.
    """
    # A terminal is the job's if the job has its master.
    job_terminals = set[str]()
    for process in facts:
        for descriptor in process.descriptors:
            if descriptor.target in _MASTERS:
                fdinfo = procfs.fdinfo(process.member.pid, descriptor.fd)
                numbers = re.findall(r"tty-index:\s*(\d+)", fdinfo)
                job_terminals.update(f"/dev/pts/{number}" for number in numbers)

    for process in facts:
        open_terminals = {
            descriptor.target
            for descriptor in process.descriptors
            if descriptor.target.startswith(("/dev/pts/", "/dev/tty"))
        }
        if "/dev/tty" in open_terminals and _controlling_terminal(process.member.pid) in job_terminals:
            open_terminals.remove("/dev/tty")
            yield Finding(  # criu/tty.c, tty_verify_ctty
                "terminal",
                Severity.REFUSAL,
                "criu can't dump /dev/tty when another process holds the terminal's master",
                f"{process.who} -> /dev/tty",
                "quit this program before the take (a pager or a password prompt, for example); as an "
                "interactive shell use bash, not dash",
                variant="dev-tty",
            )
        outside = open_terminals - job_terminals - {*_MASTERS, *replaced}
        if outside:
            if job_terminals:
                fix = "detach from the job's tmux or screen, or kill the process that holds this terminal"
            else:
                fix = (
                    "start the job with `cw-snapshot run`, or with `setsid` and its output in files; start "
                    "a container without a terminal (-t, `tty: true`)"
                )
            finding = Finding(
                "terminal",
                Severity.REFUSAL,
                "the job is attached to a terminal outside of the job, which won't exist at restore",
                f"{process.who} -> {min(outside)}",
                fix,
            )
            yield replace(finding, variant="multiplexer" if job_terminals else "")
    if len(job_terminals) > _MAX_INDEX_GAP:
        yield Finding(
            "too-many-terminals",
            Severity.REFUSAL,
            f"criu can restore at most {_MAX_INDEX_GAP} pseudo-terminals",
            f"{len(job_terminals)} in the tree of {facts[0].who}",
            "close some pseudo-terminals before the take",
        )


def _controlling_terminal(pid: int) -> str:
    with suppress(procfs.ProcessGoneError):
        device = procfs.read_stat(pid).terminal
        if os.major(device) == _SLAVE_MAJOR:
            return f"/dev/pts/{os.minor(device)}"
    return ""


def new_numbers(own: Collection[int], taken: Collection[int]) -> dict[int, int]:
    """Map each of the job's /dev/pts numbers (`own`) that criu could not get on this node to one that it can.
    `taken` are the numbers in use.
    """
    lowest = next(number for number in count() if number not in taken)
    free = {number for number in range(lowest, lowest + _MAX_INDEX_GAP) if number not in taken}
    unavailable = sorted(set(own) - free)
    # Start at the top: a terminal opened meanwhile gets the lowest number. But a terminal closed meanwhile
    # lowers criu's reach, so prefer the numbers that it reaches even from 0.
    replacements = sorted(free - set(own), key=lambda number: (number >= _MAX_INDEX_GAP, -number))
    return dict(zip(unavailable, replacements, strict=False))


@contextmanager
def available_numbers(folder: Path, root: Root, limit: timedelta) -> Iterator[list[str]]:
    """Edit criu's images so that each of the job's pseudo-terminals has a number in /dev/pts that criu can
    get on this node. Yield a note for the user about each changed number.

    criu must rebuild the tree within the block. The kernel can't reserve a number, and criu holds all lower
    ones for a moment to get it. So restores of trees with terminals take turns.

    :param limit: how long to wait for other restores.
    :raises TerminalNumberTakenError: another program, which takes no turn, got in between.
    """
    path = folder / _TERMINALS_IMAGE
    ends = images.load(path, "tty", "tty_info_entry") if path.exists() else []
    # Masters have odd ids (criu/tty.c, tty_gen_id).
    job_numbers = {end.pty.index for end in ends if end.HasField("pty") and end.id & 1}
    if not job_numbers:
        yield []
        return
    with _numbering_lock(root, limit):
        renumbered = new_numbers(job_numbers, _used_numbers(root))
        try:
            yield _renumber(folder, renumbered) if renumbered else []
        except CriuFailedError as error:
            if any(_CRIU_LACKS_NUMBER in line for line in error.evidence):
                raise TerminalNumberTakenError(evidence=error.evidence) from error
            raise


def _used_numbers(root: Root) -> set[int]:
    """Return the numbers that are in use in a root's /dev/pts, as far as criu can reach.

    They are found by opening terminals as criu does. A listing would miss those whose master is closed, as
    after a logout: they leave /dev/pts, but keep their numbers while a process has them open.
    """
    free: set[int] = set()
    with ExitStack() as opened:
        # In a container, the first is a symbolic link, which we don't follow. Only root may open the second.
        for path in _MASTERS:
            with suppress(OSError), open_path(path, root) as master:
                # A container's owner could have put any device there.
                is_master = stat.S_ISCHR(master.stat.st_mode) and master.stat.st_rdev == _MASTER_DEVICE
                while is_master and len(free) < _MAX_INDEX_GAP:
                    fd = os.open(master.path, os.O_RDWR | os.O_NOCTTY)
                    opened.callback(os.close, fd)
                    free.add(int.from_bytes(fcntl.ioctl(fd, _TIOCGPTN, bytes(4)), sys.byteorder))
    return set(range(max(free, default=0))) - free


@contextmanager
def _numbering_lock(root: Root, limit: timedelta) -> Iterator[None]:
    """Hold the lock for the numbers in a root's /dev/pts. After `limit`, go on without it: its holder hangs,
    and that must not stop other jobs' restores.
    """
    # A container has its own /dev/pts, and so its own lock.
    device = 0
    with suppress(OSError):  # criu will report that /dev/pts is missing
        device = stat_path("/dev/pts", root).st_dev
    # Not /dev/pts itself, which any user could lock.
    fd = os.open(private_base_folder() / f"terminals-{device}.lock", os.O_RDONLY | os.O_CREAT, 0o600)
    try:
        deadline = time.monotonic() + limit.total_seconds()
        while time.monotonic() < deadline:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                time.sleep(_LOCK_POLL_SECONDS)
        else:
            _log.warning(
                "warning: other restores have held the lock for /dev/pts for %g s: going on without it",
                limit.total_seconds(),
            )
        yield
    finally:
        os.close(fd)


def _renumber(folder: Path, renumbered: Mapping[int, int]) -> list[str]:
    """Replace the terminals' numbers in criu's images, and return a note about each."""
    ends = images.load(folder / _TERMINALS_IMAGE, "tty", "tty_info_entry")
    for end in ends:
        if end.HasField("pty"):
            end.pty.index = renumbered.get(end.pty.index, end.pty.index)
    images.store(folder / _TERMINALS_IMAGE, ends)
    names = {f"/dev/pts/{old}": f"/dev/pts/{new}" for old, new in renumbered.items()}
    files = images.load(folder / "files.img", "fdinfo", "file_entry")
    for file in files:
        if file.reg.name in names:
            file.reg.name = names[file.reg.name]
    images.store(folder / "files.img", files)
    return [f"the job's terminal {old} is {new} now" for old, new in names.items()]
