"""The one switch that turns off the protection of all unchanged jobs (`cw-snapshot cluster protection`).

In Kubernetes it is stored with the records of runs, since the drivers can't read the cluster's store.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import msgspec

from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.store.typed import get_as

SWITCHED_OFF = "switched-off"
"""The code of the reason why a job is not protected meanwhile."""
WHY_STARTED_ANEW = "an administrator has turned protection off"
_KEY = "policy/switch.json"


@dataclass(frozen=True, slots=True)
class ProtectionSwitch:
    is_off: bool = False
    at: float = 0
    """When it was last set. By that, a runner notices that it was turned off and on between two polls."""
    version: Literal[1] = 1


def read_switch(store: ClusterStore) -> ProtectionSwitch:
    return get_as(store, _KEY, ProtectionSwitch) or ProtectionSwitch()


def set_switch(store: ClusterStore, switch: ProtectionSwitch) -> None:
    store.update(_KEY, lambda _: msgspec.to_builtins(switch))
