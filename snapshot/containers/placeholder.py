"""The process that stands for a new container in a restore."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Placeholder:
    """A container's pid 1, or a cw-standby. The restored job gets its namespaces, cgroups and stdio, has no
    more rights than it has, and dies with it."""

    pid: int
    starttime: int
    tether: int = -1
    """Its descriptor of the socket on which it talks to cw-init (criu_cow_c/init/init_container.h), or -1."""
