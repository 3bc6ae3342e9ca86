"""Warns about descriptor state that criu leaves out of a snapshot without failing, such as unread UDP
datagrams. Only a restored job lacks that state; the job that runs on after the take keeps it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding, Severity

# A warning of criu/sk-inet.c, with the socket's inode.
_DATAGRAMS = re.compile(r"Read queue is dropped for socket ([0-9a-f]+)")
_TERMINALS = re.compile(r"cw_cow: unread bytes stay in (.+)")
"""Matches the line in criu's log by which our library in criu reports a terminal whose unread bytes are not
in the snapshot (native/criu_cow/dump_fixes/tty_queues.c).
"""
_ENDS_OF_FILE = re.compile(r"cw_cow: an end-of-file stays in (.+)")
"""Matches our library's report of an unread end-of-file in a terminal. That is only a warning, because
script(1) without input leaves one there for as long as it runs.
"""
_IN_ONESHOT = 0x80000000
_RETRY_FIX = "if the job needs the unread data, take the job at a moment when it has read everything"

_LOSSES = {
    "udp-unread": ("unread UDP datagrams are not in the snapshot: a restored job misses them", _RETRY_FIX),
    "terminal-unread": (
        "unread terminal bytes are not in the snapshot: a restored job misses them",
        _RETRY_FIX,
    ),
    "inotify-oneshot": ("after a restore, a watch with IN_ONESHOT reports every event, not just one", ""),
    "eventfd-count": ("a restore keeps only the low 32 bits of an eventfd's count", ""),
}


def findings_after_dump(folder: Path) -> list[Finding]:
    """After the pause, warn about descriptor state that the snapshot lacks, such as unread UDP datagrams. It
    reads criu's images and log in `folder`.
    """
    log = (folder / "dump.log").read_text(errors="replace")
    socket_inodes = {int(digits, 16) for digits in _DATAGRAMS.findall(log)}
    files = images.load(folder / "files.img", "fdinfo", "file_entry")
    lost = [(code, entry.id) for entry in files for code in _losses(entry, socket_inodes)]
    holders = images.holders(folder) if lost else {}
    warnings = [_warning(code, holders.get(file_id, "")) for code, file_id in lost]
    terminals = {*_TERMINALS.findall(log), *_ENDS_OF_FILE.findall(log)}
    return warnings + [_warning("terminal-unread", name) for name in sorted(terminals)]


def unread_terminals(folder: Path) -> list[str]:
    """Return the terminals whose unread bytes are missing from criu's images in `folder`."""
    log = (folder / "dump.log").read_text(errors="replace")
    return sorted(set(_TERMINALS.findall(log)))


def _warning(code: str, evidence: str) -> Finding:
    what, fix = _LOSSES[code]
    return Finding(code, Severity.WARNING, what, evidence, fix)


def _losses(entry: Any, socket_inodes: set[int]) -> Iterator[str]:
    if entry.HasField("isk") and entry.isk.ino in socket_inodes:
        yield "udp-unread"
    if any(watch.mask & _IN_ONESHOT for watch in entry.ify.wd):  # criu/fsnotify.c, restore_one_inotify
        yield "inotify-oneshot"
    if entry.efd.counter >> 32:  # criu/eventfd.c, eventfd_open
        yield "eventfd-count"
