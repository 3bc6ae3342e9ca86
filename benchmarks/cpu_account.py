"""The CPU time of all processes that a benchmark starts, and of no others on a busy machine."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups
from tests.support.engine import eventually

_IDLE_SECONDS = 0.3
_IDLE_CPU_SECONDS = 0.01


class CpuAccount:
    """Reads a cgroup of version 2. Unlike getrusage(2) it counts daemons and running processes, and unlike
    /proc those that have exited.
    """

    def __init__(self, group: Path) -> None:
        self._group = group

    def seconds(self) -> float:
        """Return the user and system time so far, without that of the benchmark's own process."""
        own = time.process_time()  # first: the call makes the kernel add our running time to the group's
        fields = dict(line.split() for line in (self._group / "cpu.stat").read_text().splitlines())
        return int(fields["usage_usec"]) / 1e6 - own

    def wait_until_idle(self) -> None:
        """Wait until killed processes have freed their memory, which must not count for what comes next."""

        def is_idle() -> bool:
            before = self.seconds()
            time.sleep(_IDLE_SECONDS)
            return self.seconds() - before < _IDLE_CPU_SECONDS

        eventually("the benchmark's processes are idle", is_idle)


@contextmanager
def cpu_account() -> Iterator[CpuAccount]:
    """Count the processes that are started within the block, and their descendants. All must end in it."""
    folders = cgroups.folders([os.getpid()], controller="")
    if not folders:
        sys.exit("CPU time is counted in a cgroup of version 2, and none is mounted")
    # Below the present group, whose limits thus still hold.
    group = folders[0] / f"cw-bench-{os.getpid()}"
    group.mkdir()
    try:
        (group / "cgroup.procs").write_text("0")
        yield CpuAccount(group)
    finally:
        (group.parent / "cgroup.procs").write_text("0")
        eventually(f"{group} is empty", lambda: "populated 0" in (group / "cgroup.events").read_text())
        group.rmdir()
