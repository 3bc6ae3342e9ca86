"""How many threads a restore gets for prefetching.

A prefetched page is written twice: into a new buffer, and later into its process. The buffer costs about 0.5
CPU seconds a GiB. So prefetching pays only on idle cores, or where it hides the wait for a network.

From a local file system only the cores that are idle at the plan prefetch, within the affinity mask and the
cgroups' CPU quota. From S3, the caches or a network file system, all threads but one do.
"""

from __future__ import annotations

import math
import os
import time
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups, mounts, procfs
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.directory import DirectoryBackend

_LOCAL_FILE_SYSTEMS = frozenset(
    ("btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs")
)
"""Any other counts as remote: clusters have many kinds of network file systems."""
_SAMPLES = 3
_SAMPLE_SECONDS = 0.0005
"""The runnable tasks are counted several times. The lowest count leaves out those that wake only briefly."""


@dataclass(frozen=True)
class CpuAvailability:
    """The CPUs that this process may use, and the demand of others."""

    online: int
    allowed: int
    """The CPUs of its affinity mask."""
    quota: float
    """The CPUs' worth of time that its cgroups grant; infinite without a limit."""
    other_tasks: int
    """The machine's runnable tasks, without the asking thread. They count as spread evenly over all CPUs."""

    @property
    def idle(self) -> int:
        """The whole CPUs that are left beside the asking thread."""
        free = self.allowed * (self.online - self.other_tasks) / self.online
        return max(0, math.floor(min(free, self.quota)) - 1)


def read_cpu_supply() -> CpuAvailability:
    runnable = []
    for _ in range(_SAMPLES):
        time.sleep(_SAMPLE_SECONDS)
        tasks = (procfs.PROC / "loadavg").read_text().split()[3]  # RUNNABLE/TOTAL, see proc(5)
        runnable_now, _, _ = tasks.partition("/")
        runnable.append(int(runnable_now))
    allowed = len(os.sched_getaffinity(0))
    quota = cgroups.cpu_quota(cgroups.folders([os.getpid()], "cpu"))
    return CpuAvailability(os.cpu_count() or allowed, allowed, quota, max(0, min(runnable) - 1))


def is_remote(backend: Backend) -> bool:
    """Return whether reads from `backend` may wait for a network."""
    if not isinstance(backend, DirectoryBackend):
        return True
    folder = Path(backend.location).resolve()
    table = mounts.visible_to(os.getpid())
    for path in (folder, *folder.parents):  # the nearest mount point decides
        if str(path) in table:
            return table[str(path)].kind not in _LOCAL_FILE_SYSTEMS
    return True


def prefetch_threads(backend: Backend, threads: int) -> int:
    """Return how many of a restore's `threads` should prefetch from `backend` now; 0 for none. One is
    always left for the restore's own work.
    """
    return threads - 1 if is_remote(backend) else min(threads - 1, read_cpu_supply().idle)
