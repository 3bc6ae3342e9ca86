"""For whom this process acts, if not for whoever started it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tuning.inherited import InheritedSettings

SOCKET = "socket"
"""The way in of ordinary users."""

identity: dict[str, Any] = {}
"""See :func:`cw_snapshot.coordinator.records.requester.act_for`."""


@dataclass(frozen=True, slots=True)
class CallerContext:
    """What a job takes from the ordinary user who starts it, and not from this process."""

    pid: int
    folder: int
    """Descriptor of the working directory."""
    environment: Mapping[str, str]
    inherited: InheritedSettings
    gid: int
    groups: tuple[int, ...]


current: CallerContext | None = None


def ordinary_uid(who: Mapping[str, Any] = identity) -> int | None:
    """The uid of a caller who may only touch what is that uid's; None for one with root's rights."""
    return int(who["uid"]) if who.get("via") == SOCKET else None
