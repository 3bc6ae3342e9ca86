"""Opens the root of cgroup version 2, whose BPF programs run for every socket of the node."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.kernel import cgroups, procfs

# The calls fsopen(2), fsconfig(2) and fsmount(2), FSCONFIG_CMD_CREATE, and the flag of the first and the last
# that closes their descriptor at execve(2) (linux/mount.h).
_FSOPEN = 430
_FSCONFIG = 431
_FSMOUNT = 432
_CREATE = 6
_CLOSE_ON_EXEC = 1
_CLONE_NEWCGROUP = 0x02000000
_FOLDER = os.O_RDONLY | os.O_DIRECTORY


def open_root() -> int:
    """Return a descriptor of the root cgroup, which the caller closes. It may be mounted only for pid 1, as
    on a lab's node, or not at all, as on a node with only version 1.

    :raises OSError: it is out of our reach.
    """
    for pid in ("self", "1"):
        for folder, _ in _version_2_mounts(pid):
            if _is_root(folder):
                return os.open(folder, _FOLDER)
    # A node that is itself a container, as kind's are, has all its processes below its namespace's root.
    with cgroups.node_cgroup_view():
        for folder, shown_cgroup in _version_2_mounts("1"):
            if shown_cgroup == "/":
                return os.open(folder, _FOLDER)
    with ThreadPoolExecutor(1) as thread:  # its cgroup namespace ends with it
        return thread.submit(_open_in_private_mount).result()


def _version_2_mounts(pid: str) -> Iterator[tuple[str, str]]:
    """Yield each folder on which a process has mounted cgroup version 2, and the cgroup that it shows."""
    for hierarchy in cgroups.hierarchies(os.fsdecode((procfs.PROC / pid / "mountinfo").read_bytes())):
        folder = f"{procfs.PROC}/{pid}/root{hierarchy.mount}"
        if hierarchy.version == 2 and os.access(f"{folder}/cgroup.procs", os.F_OK):  # or it is hidden
            yield folder, hierarchy.root


def _is_root(folder: str) -> bool:
    # Every cgroup but the root has a type, also one that a cgroup namespace shows as its root.
    return os.access(f"{folder}/cgroup.procs", os.F_OK) and not os.access(f"{folder}/cgroup.type", os.F_OK)


def _open_in_private_mount() -> int:
    """Open our own cgroup through a mount that is in no mount table. Where nobody uses version 2, every
    process is in its root.
    """
    # A mount from the first cgroup namespace would reset the hierarchy's options, such as nsdelegate
    # (kernel/cgroup/cgroup.c, apply_cgroup_root_flags).
    check(LIBC.unshare(_CLONE_NEWCGROUP), "unshare")
    context = check(LIBC.syscall(_FSOPEN, b"cgroup2", _CLOSE_ON_EXEC), "fsopen cgroup2")
    try:
        check(LIBC.syscall(_FSCONFIG, context, _CREATE, None, None, 0), "fsconfig cgroup2")
        mount = check(LIBC.syscall(_FSMOUNT, context, _CLOSE_ON_EXEC, 0), "fsmount cgroup2")
    finally:
        os.close(context)
    try:
        if not _is_root(f"/proc/self/fd/{mount}"):
            raise OSError("the root of cgroup version 2 is not mounted")
        return os.open(".", _FOLDER, dir_fd=mount)
    finally:
        os.close(mount)
