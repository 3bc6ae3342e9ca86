"""The mount table of a process (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass

from cw_snapshot.snapshot.kernel.procfs import PROC

_OCTAL = re.compile(rb"\\([0-3][0-7]{2})")
_RUNTIMES_OWN = re.compile(
    r"/|/(proc|sys|dev|\.singularity\.d)(/.*)?|/etc/(hosts|hostname|resolv\.conf|passwd|group|localtime)"
    r"|/run/(\.containerenv|podman-init|secrets)|(/usr)?/sbin/docker-init"
)


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of the table."""

    source: str
    """The folder of its file system that is mounted."""
    point: str
    read_only: bool
    kind: str
    upper: str
    """An overlay's upper folder, in the words of whoever mounted it."""


def _text(field: bytes) -> str:
    return os.fsdecode(_OCTAL.sub(lambda code: bytes([int(code[1], 8)]), field))


def parse(table: bytes) -> list[Mount]:
    """Mounts in the kernel's order: of two on one point, the later hides the earlier."""
    found = []
    for line in filter(None, table.split(b"\n")):
        before, after = (half.split(b" ") for half in line.split(b" - ", 1))
        upper = re.search(rb",upperdir=([^,]*)", after[2]) if after[0] == b"overlay" else None
        source, point, kind = map(_text, (before[3], before[4], after[0]))
        found.append(
            Mount(source, point, before[5].startswith(b"ro"), kind, _text(upper[1]) if upper else "")
        )
    return found


def of(pid: int) -> dict[str, Mount]:
    """What a process sees, by mount point."""
    return {mount.point: mount for mount in parse((PROC / str(pid) / "mountinfo").read_bytes())}


def is_runtimes_own(point: str) -> bool:
    """Whether runtimes mount something there without being asked, so that it is no volume."""
    return bool(_RUNTIMES_OWN.fullmatch(point))
