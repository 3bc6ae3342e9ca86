"""Finds the writable file systems that vanish with a container, such as its overlay and its /dev/shm. We call
them areas; a snapshot must store their files.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError, stat_path
from cw_snapshot.snapshot.kernel.mounts import Mount, parse_mounts
from cw_snapshot.snapshot.kernel.procfs import PROC
from cw_snapshot.snapshot.runtimes.injected_files import is_hook_folder, is_runtime_mount

_SHM = "/dev/shm"
_RUNTIME_SHM = re.compile(r"/(userdata|mounts|sandboxes/[^/]+)/shm$")
"""Matches the host paths at which podman and CRI-O, Docker, and containerd mount a container's /dev/shm."""
_OVERLAYS = ("overlay", "fuse.fuse-overlayfs")
_EMPTY_DIR = "/kubernetes.io~empty-dir/"
_STORED_EMPTY_DIRS = (_SHM, "/tmp", "/var/tmp")
"""The mount points at which an emptyDir is stored in the snapshot. Elsewhere an emptyDir tends to hold a data
set, or credentials that the new pod gets afresh.
"""
WRAPPED_POD_MOUNT = "/.cw-snapshot"
"""Where Kubernetes admission mounts cw-standby into a pod that it wraps. The owner of such a pod sees no
warning about files that are left out, so all its disk-backed emptyDirs are stored. Of its other volumes, such
as memory-backed emptyDirs, where credentials are kept, only what the job has written is (:mod:`.volumes`).
"""


def is_unchanged_job(root: Root) -> bool:
    """Return whether a root folder is that of a task of the Slurm plugin, or of a wrapped pod."""
    if not isinstance(root, ContainerRoot):
        return False
    is_slurms = root.is_nodes or root.task_began_ns > 0
    return is_slurms or is_wrapped_pod(root)


def is_wrapped_pod(root: Root) -> bool:
    mounts = parse_mounts(root.mountinfo) if isinstance(root, ContainerRoot) else ()
    return any(mount.point == WRAPPED_POD_MOUNT for mount in mounts)


def innermost(path: str, folders: Collection[str]) -> str:
    """Return the deepest of `folders` that contains `path`, or "/" if none does."""
    while path and path not in folders:
        path = path.rpartition("/")[0]
    return path or "/"


class WritableAreas:
    """A container's mounts, classified by whether a snapshot stores their files. No I/O.

    :param host: the mounts outside of containers.
    :param overlay: the container's root is an overlay whose upper folder we know.
    """

    def __init__(self, mounts: Iterable[Mount], host: Sequence[Mount], *, overlay: bool) -> None:
        visible = {mount.point: mount for mount in mounts}
        self.points = set(visible)
        """The container's mount points, plus /dev/shm where that is only a folder in the container's own
        /dev.
        """
        self.carried: list[str] = []
        """The mount points whose files the snapshot stores."""
        self.in_memory = {point for point, mount in visible.items() if mount.kind == "tmpfs"}
        self.left_out: list[str] = []
        """The mount points of the container's writable mounts whose files the snapshot does not store, though
        they may vanish with the container. Preflight warns about each.
        """
        self.own_dev = False
        """Whether the container's /dev is a tmpfs that is mounted only in this container, and so vanishes
        with it.
        """
        self.is_overlay = "/" in visible and visible["/"].kind in _OVERLAYS
        """Whether the root folder is an overlay, whether or not we know its upper folder."""
        for point, mount in sorted(visible.items()):
            if mount.read_only:
                continue
            # The kernel and the runtime's hooks fill these again in a new container.
            if point.startswith(KERNEL_FS_PREFIXES) or is_hook_folder(point):
                continue
            self._add_writable(point, mount, host, overlay=overlay)
        if self.own_dev and _SHM not in visible:  # bubblewrap makes it a plain folder
            self.carried.append(_SHM)
            self.points.add(_SHM)
            self.in_memory.add(_SHM)

    def _add_writable(self, point: str, mount: Mount, host: Sequence[Mount], *, overlay: bool) -> None:
        """Classify a writable mount. One that the host has too is a volume, and outlasts the container."""
        host_points = [other.point for other in host if other.device == mount.device]
        # A memory-backed emptyDir is a tmpfs that the host has mounted. Any other is a bind mount.
        host_paths = host_points if mount.kind == "tmpfs" else [mount.source]
        is_overlay_root = point == "/" and overlay
        if any(_EMPTY_DIR in path for path in host_paths):
            is_disk_of_wrapped_pod = WRAPPED_POD_MOUNT in self.points and mount.kind != "tmpfs"
            if point in _STORED_EMPTY_DIRS or is_disk_of_wrapped_pod:
                self.carried.append(point)
            else:
                self.left_out.append(point)
        elif point == "/dev":
            self.own_dev = _is_private(mount, host_points)
        elif _is_private(mount, host_points) or is_overlay_root:
            self.carried.append(point)
        elif point == "/":
            self.left_out.append(point)

    def is_stored(self, path: str) -> bool:
        """Return whether a path lies on one of the container's mounts whose files the snapshot stores."""
        return innermost(path, self.points) in self.carried


def _is_private(mount: Mount, host_points: Collection[str]) -> bool:
    """Return whether a mount is a tmpfs that was made for the container.

    :param host_points: where the host has mounted the same file system.
    """
    is_whole_tmpfs = mount.kind == "tmpfs" and mount.source == "/"
    if not is_whole_tmpfs:
        return False
    if _SHM in host_points:  # the host's own /dev/shm
        return False
    if not host_points:
        return True
    # Runtimes mount a container's /dev/shm on the host first.
    return mount.point == _SHM and any(_RUNTIME_SHM.search(point) for point in host_points)


def _carried_by_task(root: ContainerRoot, mounts: Iterable[Mount], host: Sequence[Mount]) -> list[str]:
    """Return the mount points whose files are stored for a Slurm task in a container (:mod:`.task_changes`).

    /tmp and /dev/shm are treated as a plain task's, since even private ones are shared with other tasks.
    """
    host_devices = {mount.device for mount in host}
    carried = []
    for point, mount in sorted({mount.point: mount for mount in mounts}.items()):
        if mount.read_only or point == "/tmp":
            continue
        if point == "/":
            # `apptainer --writable` changes the image's own folder, which outlasts the job like a volume.
            if mount.kind in _OVERLAYS or not root.is_apptainers:
                carried.append(point)
        elif mount.kind == "tmpfs" and mount.device not in host_devices and not is_runtime_mount(point):
            carried.append(point)
    return carried


def host_mounts() -> Sequence[Mount]:
    """Return the node's mounts, and ours."""
    host = parse_mounts((PROC / "self/mountinfo").read_bytes())
    with suppress(OSError):  # we may be in a pod ourselves
        host += parse_mounts((PROC / "1/mountinfo").read_bytes())
    return host


def of_container(root: ContainerRoot) -> WritableAreas:
    """Classify a running container's mounts by whether a snapshot stores their files."""
    if root.is_nodes:  # even a private /tmp is shared with the job's other tasks
        return WritableAreas((), (), overlay=False)
    host = host_mounts()
    mounts = parse_mounts(root.mountinfo)
    areas = WritableAreas(mounts, host, overlay=root.upper is not None)
    if root.task_began_ns:
        areas.carried = _carried_by_task(root, mounts, host)
        areas.left_out = []
    devices = {mount.point: mount.device for mount in mounts}

    def is_visible(point: str) -> bool:
        """Return whether the file system mounted at `point` is still visible: a later mount may hide it."""
        with suppress(FileNotFoundError, NotADirectoryError, ForeignLinkError):
            point_stat = stat_path(point, root)
            is_same_device = devices[innermost(point, devices)] == point_stat.st_dev
            return stat.S_ISDIR(point_stat.st_mode) and (is_same_device or point not in areas.in_memory)
        return False

    areas.carried = [point for point in areas.carried if is_visible(point)]
    return areas
