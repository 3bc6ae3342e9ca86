"""The placeholder: the process that waits in a new container until a job is restored into it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Placeholder:
    """The process that waits in a new container for a job to be restored into it: the container's pid 1, or a
    cw-standby. The restored job gets its namespaces, cgroups and stdio, has no more rights than it has, and
    dies with it.
    """

    pid: int
    starttime: int
    tether: int = -1
    """The number of the descriptor by which the process that waits in the container is connected to the
    restored job's cw-init (native/criu_cow/init/init_container.h); -1 if it has none.
    """
