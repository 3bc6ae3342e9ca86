"""Tells the volumes of wrapped pods apart. A path says nothing of another pod's files: two pods may have
different claims at /data, or one claim at different paths.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress

from cw_snapshot.snapshot.files.container.areas import innermost, is_wrapped_pod
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.files.later.moves import writable_mounts
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path


def identities(root: Root) -> dict[str, str]:
    """Return what marks each volume of a wrapped pod on every node, by its mount point."""
    volumes = {}
    for point in writable_mounts(root) if is_wrapped_pod(root) else ():
        with suppress(OSError), open_path(point, root) as top:
            if point != "/" and stat.S_ISDIR(top.stat.st_mode):
                volumes[point] = f"{top.stat.st_ino}:{birth_time(top)}"
    return volumes


def as_seen_from(own: Mapping[str, str], job: JobFolders) -> JobFolders:
    """Return another pod's folders by their paths in a pod with the volumes `own`, if they have one. Pure."""
    theirs = job.get("volumes")
    if not (own and theirs):
        return job

    def translated(paths: Iterable[str]) -> list[str]:
        points = {path: innermost(path, theirs) for path in paths}
        return [
            own_point + path.removeprefix(point)
            for path, point in points.items()
            for own_point, identity in own.items()
            if identity == theirs.get(point)
        ]

    return {
        "working": translated(job["working"]),
        "named": translated(job["named"]),
        "outputs": translated(job["outputs"]),
        "written": translated(job["written"]),
        "places": translated(job.get("places", ())),
        "volumes": dict(own),
    }
