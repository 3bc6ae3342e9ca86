"""A job's orphans: its processes whose parent has exited, and which the init above the job's root process has
adopted.
"""

from __future__ import annotations

from contextlib import suppress

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError

SHADOW_COMM = "cw-shadow"
"""The name of every shadow in /proc/PID/comm, set by our plugin in criu when it makes one."""

CONTAINER_INITS = frozenset(
    {"tini", "tini-static", "dumb-init", "catatonit", "docker-init", "podman-init"}
    | {"cw-standby", "cw-reaper"}
    | {"bwrap", "appinit", "sinit"}  # of sandboxes with a pid namespace
)
"""The names, as in /proc/PID/comm, of init programs such as tini that start exactly one command. Any other
child of such an init must be an orphaned descendant of that command, and so belongs to the job.
"""


def looks_like_shadow(pid: int) -> bool:
    """Return whether a process seems to be a shadow: it is named cw-shadow and has no open descriptors. Any
    process could imitate that, so a take reads memory only from the shadows that our plugin in criu has
    reported.

    :raises ProcessGoneError: the process has exited.
    """
    return procfs.read_stat(pid).comm == SHADOW_COMM and not procfs.descriptors(pid)


def adopting_parent(root: int) -> int:
    """Return the pid of the parent of the job's root process `root`, if that parent adopts the job's orphaned
    processes; else 0. It does if it is pid 1 of the job's own pid namespace, or our subreaper program,
    cw-reaper.
    """
    with suppress(ProcessGoneError, PermissionError):
        parent = procfs.read_stat(root).ppid
        if parent <= 1:  # invisible to us, or our own init, which adopts everybody's orphans
            return 0
        adopts_orphans = procfs.ns_pid(parent) == 1 or procfs.read_stat(parent).comm == "cw-reaper"
        if adopts_orphans and procfs.namespace(parent, "pid") == procfs.namespace(root, "pid"):
            return parent
    return 0


def reaper_of(root: int) -> int:
    """Return the pid of the init (cw-init, tini and the like) that started the process `root` as its one
    command, and whose other children are therefore orphans of that job; else 0.
    """
    with suppress(ProcessGoneError):
        parent = adopting_parent(root)
        if parent and procfs.read_stat(parent).comm in {*CONTAINER_INITS, "cw-init"}:
            # An init's command is its oldest child.
            is_its_command = living(children_by_age(parent))[:1] == [root]
            return parent if is_its_command else 0
    return 0


def children_by_age(init: int) -> list[int]:
    """Return the children of a process with one thread, in the order in which they became its children."""
    try:
        return [*map(int, (procfs.PROC / f"{init}/task/{init}/children").read_bytes().split())]
    except (FileNotFoundError, ProcessLookupError):
        return []


def living(pids: list[int]) -> list[int]:
    """Return `pids` without shadows and processes that have exited."""
    living_pids = []
    for pid in pids:
        with suppress(ProcessGoneError):
            if not procfs.has_ended(pid) and not looks_like_shadow(pid):
                living_pids.append(pid)
    return living_pids
