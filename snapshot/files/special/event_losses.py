"""Finds the eventfd semaphores and unread inotify events of a dumped tree. criu keeps neither, so a restored
job would miss events without noticing.
"""

from __future__ import annotations

import fcntl
import os
import re
import struct
import termios
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.node_memory import NodeFactCache
from cw_snapshot.snapshot.files.special.cut_readers import make_unreadable
from cw_snapshot.snapshot.findings import LOSS, Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import TreeProcess

ABANDONED_SECONDS = 3600
"""An inotify queue that takes have seen filled for so long, and never shrinking, has no reader."""
_EVENTS = re.compile(r"The 0x([0-9a-f]+) inotify events will be dropped")
"""Matches the warning of criu/fsnotify.c, with the file's id."""
_QUEUES = NodeFactCache("inotify-queues", 1024)
_HISTORY = struct.Struct("=dI?")
_GONE = (OSError, procfs.ProcessGoneError)
_SEMAPHORE = Finding(
    "eventfd-semaphore",
    Severity.WARNING,
    "the snapshot lacks an eventfd's EFD_SEMAPHORE: one read would take its whole count",
    fix="use a pipe or a POSIX semaphore",
    variant=LOSS,
)
_UNREAD = Finding(
    "inotify-unread",
    Severity.WARNING,
    "the snapshot lacks inotify events that the job has not read yet",
    fix="take the job when it has read them",
    variant=LOSS,
)
_ABANDONED = Finding(
    _UNREAD.code,
    Severity.WARNING,
    "the job does not read its inotify events: after a restore, that descriptor only gives errors",
)


@dataclass(frozen=True, slots=True)
class QueueHistory:
    """What the takes on this node have seen of one inotify queue."""

    filled_at: float = 0
    """When a take has first found events in it; 0 if none has."""
    size: int = 0
    """Its bytes at the last take."""
    has_reader: bool = False

    def after_take(self, size: int, now: float) -> QueueHistory:
        filled_at = self.filled_at or (now if size else 0)
        return QueueHistory(filled_at, size, self.has_reader or size < self.size)

    def is_abandoned(self, now: float) -> bool:
        return bool(self.size) and not self.has_reader and now - self.filled_at >= ABANDONED_SECONDS


def predicted(members: Sequence[TreeProcess]) -> Iterator[Finding]:
    """Yield a finding for each eventfd semaphore of a running tree."""
    for member in members:
        with suppress(*_GONE):
            for descriptor in procfs.descriptors(member.pid):
                if descriptor.target == "anon_inode:[eventfd]" and _is_semaphore(member.pid, descriptor.fd):
                    holder = f"pid {member.pid} ({procfs.read_stat(member.pid).comm}) fd {descriptor.fd}"
                    yield replace(_SEMAPHORE, evidence=holder)


def after_dump(folder: Path, members: Sequence[TreeProcess]) -> list[Finding]:
    """Return the findings about criu's images in `folder`, and disable the queues that nobody reads there.

    The images decide which descriptors count, since a GPU job closes many just before its dump.
    """
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    eventfds = {entry.id for entry in entries if entry.HasField("efd")}
    queues = {entry.id for entry in entries if entry.HasField("ify")}
    if not (eventfds or queues):
        return []
    log = (folder / "dump.log").read_text(errors="replace")
    unread = {int(digits, 16) for digits in _EVENTS.findall(log)}

    findings = dict.fromkeys(unread, _UNREAD)
    for file_id, (pid, fd) in _first_holders(folder, members, eventfds | queues).items():
        with suppress(*_GONE):  # the job runs again, and may have closed it
            if file_id in eventfds:
                if _is_semaphore(pid, fd):
                    findings[file_id] = _SEMAPHORE
            # `tail -f` reads all that is new at its next event, and a take often stops it before the writer.
            elif procfs.read_stat(pid).comm == "tail":
                findings.pop(file_id, None)
            elif _note_queue(pid, fd).is_abandoned(time.time()) and file_id in unread:
                findings[file_id] = _ABANDONED

    holders = images.holders(folder) if findings else {}
    # If the job reads such a queue after all, it must learn that events are missing.
    make_unreadable(folder, [file_id for file_id, finding in findings.items() if finding is _ABANDONED])
    return [replace(findings[file_id], evidence=holders.get(file_id, "")) for file_id in sorted(findings)]


def _first_holders(
    folder: Path, members: Sequence[TreeProcess], file_ids: Collection[int]
) -> dict[int, tuple[int, int]]:
    """Return a pid and a descriptor for each of these files in criu's images."""
    holders: dict[int, tuple[int, int]] = {}
    for member in members:
        if images.has_memory(folder, member.ns_pid):
            for descriptor in images.descriptors(folder, member.ns_pid):
                if descriptor.id in file_ids:
                    holders.setdefault(descriptor.id, (member.pid, descriptor.fd))
    return holders


def _is_semaphore(pid: int, fd: int) -> bool:
    """Linux shows the flag since 6.5."""
    return "semaphore: 1" in procfs.fdinfo(pid, fd)


def _note_queue(pid: int, fd: int) -> QueueHistory:
    """Add the present size of a process's inotify queue to its history, and return that."""
    copy = procfs.copy_descriptor(pid, fd)
    try:
        (size,) = struct.unpack("=I", fcntl.ioctl(copy, termios.FIONREAD, bytes(4)))
    finally:
        os.close(copy)
    name = f"{pid}-{procfs.read_stat(pid).starttime}-{fd}"
    stored = _QUEUES.read(name)
    earlier = QueueHistory(*_HISTORY.unpack(stored)) if len(stored) == _HISTORY.size else QueueHistory()
    history = earlier.after_take(size, time.time())
    if history != earlier:
        _QUEUES.write(name, _HISTORY.pack(history.filled_at, history.size, history.has_reader))
    return history
