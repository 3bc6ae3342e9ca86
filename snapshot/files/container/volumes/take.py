"""Finds the volumes of a running pod that stay behind, and which of the new files there are the job's."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from posixpath import basename, dirname

from cw_snapshot._text import first_names
from cw_snapshot.snapshot.files.container.areas import WritableAreas, host_mounts
from cw_snapshot.snapshot.files.container.changes_scan import ChangeScan, ScanFailedError
from cw_snapshot.snapshot.files.container.volumes import marks, rules
from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind
from cw_snapshot.snapshot.files.container.volumes.walk import VolumeWalk
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import mounts, procfs
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path
from cw_snapshot.snapshot.kernel.mounts import Mount, parse_mounts
from cw_snapshot.snapshot.runtimes import bundles, container_details
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

_NAMED_PATHS = 3


@dataclass(frozen=True, slots=True)
class KnownPaths:
    """What shows that a file is a running job's."""

    held: Collection[str] = ()
    """The files that it has open or mapped."""
    working: Collection[str] = ()
    """Its working folders."""
    in_memory: Callable[[Collection[str]], Collection[str]] = tuple
    """Returns those of some names that occur in its memory."""

    def among(self, paths: Collection[str]) -> set[str]:
        """Return those of the paths that the job uses or names."""
        used = {folder for path in (*self.held, *self.working) for folder in _with_parents(path)}
        spellings = {
            path: basename(path) if dirname(path) in self.working else "/".join(path.split("/")[-2:])
            for path in paths
            if path not in used
        }
        named = self.in_memory(set(spellings.values()))
        return {path for path in paths if path in used or spellings[path] in named}


@dataclass(frozen=True, slots=True)
class PodVolume:
    """A volume that stays behind."""

    kind: VolumeKind
    mount: Mount
    since_ns: int
    identity: str
    walk: VolumeWalk


class TakenVolumes:
    """The volumes whose files one take stores. Its methods raise `ScanFailedError`."""

    def __init__(self, root: ContainerRoot, areas: WritableAreas) -> None:
        self._root = root
        self.volumes: dict[str, PodVolume] = {}
        """By mount point."""
        marked = marks.read_volumes(root, areas)
        self._host = host_mounts() if marked else []
        self._job = credentials.of_container(root) if marked else None
        for point, mount in {mount.point: mount for mount in parse_mounts(root.mountinfo)}.items():
            if point not in marked or point in areas.carried or _has_other_rules(point):
                continue
            kind = VolumeKind(marked[point]["kind"])
            if not rules.stays_behind(kind, mount, self._host):
                continue
            with suppress(FileNotFoundError, NotADirectoryError):  # another mount hides it
                since_ns = marked[point]["since_ns"]
                walk = VolumeWalk(root, point, areas.points, since_ns)
                self.volumes[point] = PodVolume(kind, mount, since_ns, folder_identity(point, root), walk)

    def leave_out_others_files(self, known: KnownPaths) -> list[Finding]:
        """Where others may write too, count only those new files and folders that the job uses or names.
        Return a warning for each volume that has others.
        """
        findings = []
        others = list(self._volumes_of_others()) if self.volumes else []
        for point, volume in self.volumes.items():
            volume.walk.foreign = ()
            if not rules.has_other_writers(volume.kind, volume.mount, others, self._host):
                continue
            try:
                new_paths = credentials.call_as(self._job, volume.walk.outermost_new_paths)
            except OSError as error:
                raise ScanFailedError.of(error) from error
            foreign = set(new_paths) - known.among(new_paths)
            volume.walk.foreign = foreign
            if foreign:
                what = f"others can write to {point}, so new files that the job does not name are not stored"
                fix = "if these are the job's, let it write them into a new folder of its own"
                evidence = first_names(sorted(foreign), _NAMED_PATHS)
                findings.append(Finding("container-files-left", Severity.WARNING, what, evidence, fix))
        return findings

    def scan(self, scan: ChangeScan, *, in_pause: bool) -> None:
        """Add the job's files on all volumes to a scan."""
        for volume in self.volumes.values():
            entries = volume.walk.entries(in_pause=in_pause)
            credentials.call_as(self._job, partial(scan.add, entries, in_memory=volume.mount.kind == "tmpfs"))

    def _volumes_of_others(self) -> Iterator[Mount]:
        for bundle in bundles.running():
            with suppress(*bundles.UNREADABLE):
                if (procfs.PROC / f"{bundle.init}/root").samefile(self._root):
                    continue
                # Not all its mounts: a CSI driver sees every pod's volumes below the kubelet's folder.
                points = {volume.destination for volume in container_details.volumes(bundle.config)}
                yield from (
                    mount for point, mount in mounts.visible_to(bundle.init).items() if point in points
                )


def folder_identity(point: str, root: ContainerRoot) -> str:
    """Return what tells a volume's folder from every other. Raises OSError.

    Nodes that were made from one disk image have equal inodes and creation times, but not equal boot ids.
    """
    with open_path(point, root) as top:
        return f"{procfs.boot_id()}:{top.stat.st_dev}:{top.stat.st_ino}:{birth_time(top)}"


def _has_other_rules(point: str) -> bool:
    """Return whether a mount is the kernel's or the runtime's. That includes the node's /dev/shm, from which
    the job's files are stored as temporary ones.
    """
    is_in_shared_memory = point.startswith("/dev/shm/")
    return point.startswith(KERNEL_FS_PREFIXES) or (is_runtime_mount(point) and not is_in_shared_memory)


def _with_parents(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.rpartition("/")[0]
