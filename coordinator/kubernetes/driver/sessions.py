"""Gets our variables to the ranks that sshd starts with a new environment, as in an MPIJob.

The container gets libcwsession.so (native/standby/session.c), and one variable that lists the others.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from cw_snapshot.snapshot.files.changes import harmless
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists

_VARIABLE = "CWSNAP_SESSION"
_PLAIN_VALUE = re.compile(r"[^\s;'\"\\]*")
"""Matches what needs no quoting, in that variable or in an option of sshd."""


def may_run_sshd(command: Sequence[str], root: Root) -> bool:
    """Return whether a container has sshd, or has a command that may install it first."""
    return any("ssh" in word for word in command) or exists("/usr/sbin/sshd", root)


def own_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return those of a container's variables that concern us. No others may reach a session through us.

    A take reads the harmless files from the job's processes, and sshd overwrites its own variables.
    """
    ours = ("CWSNAP_", harmless.VARIABLE)
    return {name: value for name, value in environment.items() if name.startswith(ours)}


def with_sessions(environment: Mapping[str, str], added: Mapping[str, str], library: Path) -> dict[str, str]:
    """Return a container's environment, changed so that each of its sessions gets the variables `added`."""
    for_sessions = _preloading(added, library)
    assignments = [f"{name}={value}" for name, value in for_sessions.items() if _PLAIN_VALUE.fullmatch(value)]
    return _preloading(environment, library) | {_VARIABLE: ";".join(assignments)}


def _preloading(environment: Mapping[str, str], library: Path) -> dict[str, str]:
    preloads = filter(None, [environment.get("LD_PRELOAD"), str(library)])
    return {**environment, "LD_PRELOAD": ":".join(preloads)}
