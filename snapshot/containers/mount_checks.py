"""Findings about the volumes that a job's new container lacks."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any

from cw_snapshot.snapshot.files.container.areas import innermost
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import resolve
from cw_snapshot.snapshot.runtimes.container import Container
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

UNUSED_VOLUME_CODE = "volume-unused"


def paths_in_use(metadata: Mapping[str, Any]) -> list[str]:
    """The files, folders, FIFOs and sockets that a tree has open, mapped or bound, or works in."""
    named = (one["path"] for one in (*metadata["files"], *metadata.get("places", ())))
    return sorted({*named, *metadata["directories"]})


def check_volumes(
    recorded: Mapping[str, Any], held: Collection[str], now: Container, root: Root
) -> Iterator[Finding]:
    """A refusal for each missing volume in which the job holds something, and a warning for each other.

    :param then: the metadata's `container`. Older snapshots count some of the runtime's mounts as volumes.
    """
    mounted = {_resolve_mount_point(volume.destination, root) for volume in now.volumes}
    volumes = {_resolve_mount_point(volume["destination"], root): volume for volume in recorded["volumes"]}
    used = {innermost(path, volumes): path for path in held}
    for point, volume in volumes.items():
        if point in mounted or is_runtime_mount(volume["destination"]):
            continue
        evidence = f"{volume['source']} at {volume['destination']}"
        if point in used:
            what, evidence = "the container lacks a volume of the job", f"{evidence}, for {used[point]}"
            fix = "start a container that has this volume, or a copy of it, at the same place"
            yield Finding("volume", Severity.REFUSAL, what, evidence, fix)
        else:
            what = "the container lacks a volume of the old one; the job has nothing open in it"
            fix = "if the job reads or writes there later, restore it into a container that has the volume"
            yield Finding(UNUSED_VOLUME_CODE, Severity.WARNING, what, evidence, fix)


def _resolve_mount_point(destination: str, root: Root) -> str:
    """Runtimes follow the image's links, such as /var/run. The paths of the job's files have none."""
    path = PurePosixPath(destination)
    for known in (path, *path.parents):
        with suppress(OSError):
            return str(resolve(str(known), root) / path.relative_to(known))
    return destination
