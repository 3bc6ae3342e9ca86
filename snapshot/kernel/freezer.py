"""Control groups that somebody has frozen: `systemctl freeze`, `docker pause`, `scontrol suspend`.

A frozen task takes no signal, so it can't be stopped. /proc shows it as S (version 2) or D (version 1).
Sources: Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/freezer-subsystem.rst.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups

_SWITCHES = (
    ("freezer", "freezer.self_freezing", "freezer.state", "THAWED"),
    ("", "cgroup.freeze", "cgroup.freeze", "0"),
)
"""How to detect and thaw a frozen cgroup, with one row for each cgroup version: the controller's name, the
file that reads 1 in a cgroup that was asked to freeze, the file that thaws it, and the text to write there. A
machine may have both versions.
"""


@dataclass(frozen=True, slots=True)
class FrozenGroup:
    """A group that was told to freeze, with all groups below it."""

    folder: Path
    thaw: str
    """The shell command that thaws it."""


def frozen_groups(pids: Collection[int]) -> Iterator[FrozenGroup]:
    """Yield the cgroups that keep these processes frozen: their own, or ancestors of those."""
    for controller, request_file, thaw_file, thaw_text in _SWITCHES:
        for folder in cgroups.folders(pids, controller):
            with suppress(OSError):  # a root group has no such file
                if (folder / request_file).read_text().strip() == "1":
                    yield FrozenGroup(folder, f"echo {thaw_text} > {shlex.quote(str(folder / thaw_file))}")
