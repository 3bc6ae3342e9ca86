"""Check that a new container's memory and pids limits leave room for the tree that is to be restored.

It is checked beforehand, because with memory.oom.group the kernel kills the whole container, and with it the
cw-standby that would say why.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory.shadows.memory_watch import killed_since
from cw_snapshot.snapshot.preflight.prediction.tree_size import HUGE_BYTES
from cw_snapshot.storage.format.manifest import ZERO, ManifestStream
from cw_snapshot.storage.pages import PAGE_SIZE

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_MIB = 1 << 20
_OUR_TASKS = 2
"""How many processes a restore adds to the job's own under the container's pids limit: criu and cw-init."""
_OUR_BYTES = 2 * _MIB
_PROCESS_BYTES = 256 << 10
"""The bytes of kernel memory that each restored process is assumed to need, when a container's memory limit
is checked. It is a lower bound, so that no restore is refused that may fit.
"""


class ContainerTooSmallError(CwError):
    """The container is too small for the job: {why}. The job does not run in this container; nothing is lost.

    Fix: start a container with a higher {limit} limit.
    """

    code = "container-too-small"
    exit_code = ExitCode.REFUSED
    blames = Blame.NODE


def restored_bytes(streams: Iterable[ManifestStream]) -> int:
    """Return a lower bound of the bytes that the container's memory cgroup will be charged for the restored
    tree.

    It counts pages that are not zero, their page tables, and the pages that criu reads from its own images:
    shared memory, and pages that forked processes share.
    """
    total = _OUR_BYTES
    for stream in streams:
        if stream.name.startswith("pages/"):
            written = stream.extents[stream.extents["chunk"] != ZERO]
            page_table_bytes = len(np.unique(written["start"] // HUGE_BYTES)) * procfs.PAGE_SIZE
            total += (
                _PROCESS_BYTES + int(written["pages"].sum(dtype=np.uint64)) * PAGE_SIZE + page_table_bytes
            )
        elif stream.name.startswith(("image/pages-", f"{family_images.FOLDER}/pages-")):
            total += stream.size or 0
    return total


class ContainerLimits:
    """The cgroup limits and usage of the container of process `pid`, as they are before the restore."""

    def __init__(self, pid: int) -> None:
        self._folders = cgroups.folders([pid], "memory")  # read now, since the process may be dead later
        *self._memory_groups, self._machine = cgroups.memory_groups(self._folders)
        self._pids_groups = cgroups.pids_of([pid])

    def check(self, streams: Mapping[str, ManifestStream], metadata: TreeMetadata) -> None:
        """Check that the container's memory and pids limits leave room for the tree to be restored.

        :raises ContainerTooSmallError: the tree can't fit.
        """
        threads = sum(process.get("threads", 1) for process in metadata["processes"])
        self.require(restored_bytes(streams.values()), threads)

    def require(self, needed: int, threads: int) -> None:
        """As :meth:`check`, for a tree of so many bytes and threads."""
        swap = cgroups.swap_left(self._folders)
        too_small = [str(group) for group in self._memory_groups if group.headroom + swap < needed]
        if too_small:
            needed_mib = -(-needed // _MIB)  # rounded up
            why = f"the job needs at least {needed_mib} MiB of memory besides what the container uses now"
            raise ContainerTooSmallError(why=why, limit="memory", evidence=too_small)
        tasks = _OUR_TASKS + threads
        too_small = [str(group) for group in self._pids_groups if group.limit - group.tasks < tasks]
        if too_small:
            why = f"the restore needs at least {tasks} more tasks"
            raise ContainerTooSmallError(why=why, limit="pids", evidence=too_small)

    def failure_cause(self) -> CwError | None:
        """Return a ContainerTooSmallError if the container hit its memory or pids limit during the failed
        restore; otherwise None.
        """
        evidence = list(self._kills())
        if evidence:
            why = "the container ran out of memory during the restore"
            return ContainerTooSmallError(why=why, limit="memory", evidence=evidence)
        if self._pids_groups:
            before = self._pids_groups[0]
            now = cgroups.pids_group(Path(before.place))
            if now and now.refused > before.refused:
                why = "the container ran out of tasks during the restore"
                return ContainerTooSmallError(why=why, limit="pids", evidence=[str(before)])
        return None

    def _kills(self) -> Iterator[str]:
        """Yield a line of evidence if the OOM killer has acted since the restore began, in the container's
        innermost cgroup with a memory limit. Parent cgroups are ignored, since their kills may be other
        containers'.
        """
        if self._memory_groups:
            before = self._memory_groups[0]
            now = cgroups.memory_group(Path(before.place))
            if now:
                yield from killed_since([before], [now])
            elif killed_since([self._machine], [cgroups.machine()]):
                yield (
                    f"{before} before the restore; the container has ended, "
                    "and the kernel reports an out-of-memory kill"
                )
