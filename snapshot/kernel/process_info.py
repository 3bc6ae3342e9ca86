"""The information from /proc that preflight reads once per process and shares among its checks."""

from __future__ import annotations

import os
from dataclasses import dataclass

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import Mapping, OpenDescriptor, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """The status, descriptors and mappings of one process."""

    member: TreeProcess
    comm: str
    status: dict[str, str]
    descriptors: list[OpenDescriptor]
    mappings: list[Mapping]
    own_ipc: bool
    """True if the process's ipc namespace differs from ours."""

    @property
    def who(self) -> str:
        """The process's pid and name, as text for a finding."""
        return f"pid {self.member.pid} ({self.comm})"

    @property
    def files(self) -> list[str]:
        """The names of everything that the process has open or mapped, as /proc shows them: paths, and texts
        such as `socket:[1]`.
        """
        return [descriptor.target for descriptor in self.descriptors] + [
            mapping.name for mapping in self.mappings
        ]


def gather(tree: Tree) -> list[ProcessInfo]:
    """Read the information on every living process of a tree. One that exits meanwhile is left out."""
    processes = []
    our_ipc = procfs.namespace(os.getpid(), "ipc")
    for member in tree.living:
        try:
            processes.append(
                ProcessInfo(
                    member=member,
                    comm=procfs.read_stat(member.pid).comm,
                    status=procfs.status(member.pid),
                    descriptors=procfs.descriptors(member.pid),
                    mappings=procfs.mappings(member.pid),
                    own_ipc=procfs.namespace(member.pid, "ipc") != our_ipc,
                )
            )
        except (ProcessGoneError, PermissionError):
            continue
    return processes
