"""The caller on whose behalf this process acts, when that is not the user who started it.

The agent runs as root and serves ordinary users and containers. Records and permission checks read the real
caller from here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tuning.inherited import InheritedSettings

SOCKET = "socket"
"""The value of `via` for ordinary users, who reach the agent through its unix socket."""

identity: dict[str, Any] = {}
"""The caller's uid and origin; empty if this process acts for itself. Set by `records.requester.act_for`."""


@dataclass(frozen=True, slots=True)
class CallerContext:
    """The properties that a job inherits from the ordinary user who starts it, instead of from this
    process.
    """

    pid: int
    folder: int
    """Descriptor of the working directory."""
    environment: Mapping[str, str]
    inherited: InheritedSettings
    gid: int
    groups: tuple[int, ...]


current: CallerContext | None = None


def ordinary_uid(who: Mapping[str, Any] = identity) -> int | None:
    """Return the uid of a caller who may access only their own jobs, or None for one with root's rights."""
    return int(who["uid"]) if who.get("via") == SOCKET else None
