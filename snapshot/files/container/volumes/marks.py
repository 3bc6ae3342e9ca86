"""An extended attribute in which a wrapped pod's driver lists the volumes of the pod's container.

Only the driver reads the pod's spec. The attribute lasts as long as the container, whichever agent or driver
is replaced, and only the node's root can write it. A container without it has no volume stored.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal, TypedDict

from cw_snapshot._system.json_types import Count, checked
from cw_snapshot.snapshot.files.container.areas import WRAPPED_POD_MOUNT, WritableAreas, of_container
from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path, resolve

_MARK = "trusted.cw-snapshot.volumes"
_CLOCK_REALTIME_COARSE = 5
"""The clock that stamps files. No later change has an earlier ctime."""


class MarkedVolume(TypedDict):
    kind: Literal["pod", "node", "claim"]
    """A `VolumeKind`."""
    since_ns: Count
    """The job's files there have this ctime, or a later one."""


class _MarkJson(TypedDict):
    volumes: dict[str, MarkedVolume]
    """By mount point."""


def declare_volumes(root: ContainerRoot, kinds: Mapping[str, VolumeKind]) -> None:
    """Mark a container whose job has not started yet, unless it is marked. Raises OSError.

    :param kinds: by the paths in the pod's spec.
    """
    since_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
    volumes = {}
    for path, kind in kinds.items():
        with suppress(FileNotFoundError):  # another mount hides it
            volumes[resolve(path, root)] = MarkedVolume(kind=kind.value, since_ns=since_ns)
    areas = of_container(root)
    if WRAPPED_POD_MOUNT in areas.points and not read_volumes(root, areas):
        write_volumes(root, areas, volumes)


def read_volumes(root: ContainerRoot, areas: WritableAreas) -> dict[str, MarkedVolume]:
    """Return a container's volumes by mount point; none if it has no mark, or has ended."""
    if WRAPPED_POD_MOUNT not in areas.points:
        return {}
    # Only a privileged container can damage the mark, and that harms only its own job.
    with suppress(OSError, ValueError), open_path(_marked_folder(areas), root) as folder:
        return checked(json.loads(os.getxattr(folder.path, _MARK)), _MarkJson)["volumes"]
    return {}


def write_volumes(root: ContainerRoot, areas: WritableAreas, volumes: dict[str, MarkedVolume]) -> None:
    with open_path(_marked_folder(areas), root) as folder:
        os.setxattr(folder.path, _MARK, json.dumps(_MarkJson(volumes=volumes)).encode())


def _marked_folder(areas: WritableAreas) -> str:
    # The root folder may be read-only, and /dev may be the node's.
    return "/dev" if areas.own_dev else "/"
