"""The mount table of a process (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

_OCTAL = re.compile(rb"\\([0-3][0-7]{2})")


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of /proc/PID/mountinfo."""

    id: int
    device: int
    source: str
    """The folder within the mounted file system that appears at the mount point (mountinfo's `root`
    field).
    """
    point: str
    flags: tuple[str, ...]
    """The per-mount options, such as `ro` or `nosuid`, as opposed to those of the mounted file system."""
    kind: str
    options: tuple[str, ...]
    """The options of the mounted file system (mountinfo's "super options"), which all mounts of it have in
    common.
    """

    @property
    def read_only(self) -> bool:
        """Whether the mount is read-only. An overlay without an upper folder says so only in its file
        system's options.
        """
        return "ro" in (self.flags[0], self.options[0])

    @property
    def upper(self) -> str:
        """An overlay's upper folder, as the path that was given to mount(2); else empty."""
        options = (option.partition("=") for option in self.options)
        values_by_name = {name: value for name, _, value in options}
        return values_by_name.get("upperdir", "") if self.kind == "overlay" else ""


def _text(field: bytes) -> str:
    if b"\\" in field:
        field = _OCTAL.sub(lambda code: bytes([int(code[1], 8)]), field)
    return os.fsdecode(field)


@lru_cache(maxsize=4)  # a node's table is long, and the pause reads again what preflight has read
def parse_mounts(table: bytes) -> tuple[Mount, ...]:
    """Parse the content of /proc/PID/mountinfo, and return the mounts in its order. Of two mounts on one
    mount point, the later hides the earlier.

    The text is split only at spaces and newlines, because paths may hold any other byte unescaped.
    """
    mounts = []
    for line in filter(None, table.split(b"\n")):
        mount_part, file_system_part = line.split(b" - ", 1)
        mount_id, _parent_id, device, source, point, flags, *_ = mount_part.split(b" ")
        kind, _device_name, options, *_ = file_system_part.split(b" ")
        mount = Mount(
            id=int(mount_id),
            device=os.makedev(*map(int, device.split(b":"))),
            source=_text(source),
            point=_text(point),
            flags=tuple(map(_text, flags.split(b","))),
            kind=_text(kind),
            options=tuple(map(_text, options.split(b","))),
        )
        mounts.append(mount)
    return tuple(mounts)


def visible_to(pid: int) -> dict[str, Mount]:
    """Return the mounts that a process sees, by mount point."""
    return {mount.point: mount for mount in parse_mounts(Path(f"/proc/{pid}/mountinfo").read_bytes())}
