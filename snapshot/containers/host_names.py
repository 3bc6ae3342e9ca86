"""Lets a job in a new pod resolve the host names of its earlier pods.

A plain Job's next pod has another name, and only a pod's own /etc/hosts knows that name. torchrun has handed
the old one to its workers. So a take records the names of the pod's own addresses, and a restore adds those
that the new pod lacks. The next take finds these too.

The file itself is not changed: the kubelet writes it anew whenever one of the pod's containers starts, and
it may be the node's. A longer copy in the container's own /dev is mounted over it.
"""

from __future__ import annotations

import os
import re
import secrets
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from cw_snapshot._system.libc import LIBC, check, enter_mount_namespace
from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path

_Interfaces = Mapping[str, Sequence[str]]
"""A pod's addresses by interface, without those of loopback."""
_HOSTS = "/etc/hosts"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_MOST_NAMES = 1024
_MOST_BYTES = 1 << 20
_OPEN_TREE = 428
_MOVE_MOUNT = 429
_CLONE_DESCRIPTOR = 0x1 | 0x1000 | os.O_CLOEXEC
"""OPEN_TREE_CLONE and AT_EMPTY_PATH."""
_BETWEEN_DESCRIPTORS = 0x4 | 0x40
"""MOVE_MOUNT_F_EMPTY_PATH and MOVE_MOUNT_T_EMPTY_PATH."""


def own_names(hosts: str, interfaces: _Interfaces) -> list[str]:
    """Return the names that the text of /etc/hosts gives to a pod's addresses. The oldest come last."""
    addresses = _addresses(interfaces)
    names = (name for address, names in _lines(hosts) if address in addresses for name in names)
    return list(dict.fromkeys(filter(_NAME.fullmatch, names)))[-_MOST_NAMES:]


def added_lines(hosts: str, interfaces: _Interfaces, earlier: Iterable[str]) -> str:
    """Return the lines that give a pod's addresses those `earlier` names which its /etc/hosts lacks."""
    addresses = _addresses(interfaces)
    lines = list(_lines(hosts))
    known = {name for _, names in lines for name in names}
    # A pod may have more networks. Its own name says which one counts.
    named = dict.fromkeys(address for address, _ in lines if address in addresses)
    missing = [name for name in earlier if _NAME.fullmatch(name) and name not in known][-_MOST_NAMES:]
    return "".join(f"{address}\t{name}\n" for name in missing for address in named)


def _addresses(interfaces: _Interfaces) -> set[str]:
    return {address for addresses in interfaces.values() for address in addresses}


def _lines(hosts: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the address and the names of each line."""
    for line in hosts.splitlines():
        address, *names = line.partition("#")[0].split() or [""]
        if names:
            yield address, names


def read_own_names(root: ContainerRoot, interfaces: _Interfaces) -> list[str]:
    """As :func:`own_names`, for a running pod. One that can't read its /etc/hosts has none."""
    with suppress(OSError), open_path(_HOSTS, root) as file:
        return own_names(_read(file, root), interfaces)
    return []


def add_names(root: ContainerRoot, mount_namespace: int, interfaces: _Interfaces, earlier: list[str]) -> None:
    """Let a pod's `earlier` names resolve to its addresses, before a job is restored into it.

    :param mount_namespace: a descriptor of the container's.
    :raises OSError: the names could not be added.
    """
    container_areas = areas.of_container(root)
    if _HOSTS not in container_areas.points:  # it is the image's, and names no pod
        return
    with open_path(_HOSTS, root) as file:
        hosts = _read(file, root)
        lines = added_lines(hosts, interfaces, earlier)
        if not lines:
            return
        if not container_areas.own_dev:
            raise OSError("the container has no /dev of its own")
        with open_path("/dev", root) as folder:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            fd = os.open(f".cw-hosts-{secrets.token_hex(4)}", flags, 0o600, dir_fd=folder.fd)
        with os.fdopen(fd, "wb") as copy, ThreadPoolExecutor(1) as thread:
            copy.write(os.fsencode(f"{hosts}\n# The job's earlier pods, added by cw-snapshot.\n{lines}"))
            copy.flush()
            os.fchmod(fd, 0o644)
            thread.submit(_mount_over, mount_namespace, fd, file.fd).result()


def _read(file: PathHandle, root: ContainerRoot) -> str:
    """Read a file with the container's credentials: the pod chooses what is mounted there."""

    def read() -> bytes:
        with file.path.open("rb") as opened:
            return opened.read(_MOST_BYTES)

    if not stat.S_ISREG(file.stat.st_mode) or file.stat.st_size > _MOST_BYTES:
        return ""
    return os.fsdecode(credentials.call_as(credentials.of_container(root), read))


def _mount_over(mount_namespace: int, source_fd: int, target_fd: int) -> None:
    """Bind one file over another, by descriptors alone. The thread stays in the namespace."""
    enter_mount_namespace(mount_namespace)
    mount_fd = check(LIBC.syscall(_OPEN_TREE, source_fd, b"", _CLONE_DESCRIPTOR), "open_tree")
    try:
        check(LIBC.syscall(_MOVE_MOUNT, mount_fd, b"", target_fd, b"", _BETWEEN_DESCRIPTORS), "move_mount")
    finally:
        os.close(mount_fd)
