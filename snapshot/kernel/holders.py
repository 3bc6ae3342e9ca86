"""Finding the processes that have something open. It reads every process of the node, so use it only to
explain a conflict.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from cw_snapshot.snapshot.kernel import procfs


@dataclass(frozen=True, slots=True)
class DescriptorHolder:
    """A process that has some file or socket open: its pid and name, the descriptor's number, and that
    descriptor's link text in /proc.
    """

    pid: int
    comm: str
    fd: int
    target: str

    def __str__(self) -> str:
        return f"pid {self.pid} ({self.comm}) fd {self.fd}"


def find(wanted: Callable[[str], bool]) -> Iterator[DescriptorHolder]:
    """Yield the descriptors, among those of all processes on this node, whose link text in /proc/PID/fd
    satisfies `wanted`. The links are read but not followed, because a file system behind one may hang.
    """
    for pid in (int(name) for name in os.listdir(procfs.PROC) if name.isdigit()):
        with suppress(procfs.ProcessGoneError, PermissionError):
            for descriptor in procfs.descriptors(pid):
                if wanted(descriptor.target):
                    yield DescriptorHolder(pid, procfs.read_stat(pid).comm, descriptor.fd, descriptor.target)


def of_file(path: str, file: os.stat_result) -> Iterator[DescriptorHolder]:
    """Yield the descriptors, among those of all processes on this node, that refer to this file. Candidates
    are picked by the file's base name, since its folder's path differs in another mount namespace, and then
    confirmed by device and inode.
    """
    suffix = path[path.rindex("/") :]
    for holder in find(lambda target: target.endswith(suffix)):
        with suppress(OSError):
            if os.path.samestat(file, (procfs.PROC / f"{holder.pid}/fd/{holder.fd}").stat()):
                yield holder


def describe_first(holders: Iterable[DescriptorHolder], unknown: str = "an unknown process") -> str:
    """Return a text such as "by pid 12 (python) fd 3" for the first of these descriptors, to say in a finding
    who has a file or socket open.
    """
    return f"by {next(iter(holders), unknown)}"
