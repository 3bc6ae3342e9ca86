"""Decides which of a pod's volumes stay behind, and whether others may write there too. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from posixpath import normpath

from cw_snapshot.snapshot.files.contents import NODE_LOCAL
from cw_snapshot.snapshot.files.records import is_within
from cw_snapshot.snapshot.kernel.mounts import Mount

_LOCAL_VOLUME = "/kubernetes.io~local-volume/"
_SYSTEM_FOLDERS = ("/", "/tmp", "/var", "/var/lib", "/var/tmp")
_SYSTEM_TREES = ("/boot", "/dev", "/etc", "/run", "/usr", "/var/log")
_KUBELET_TREES = ("/var/lib/kubelet", "/var/lib/containerd", "/var/lib/containers")


class VolumeKind(StrEnum):
    """What a pod's spec says about a volume. Its mount does not show that."""

    POD = "pod"
    """It is deleted with the pod, on whatever file system: an emptyDir, or a generic ephemeral volume."""
    NODE = "node"
    """A hostPath or an inline CSI volume. Either may lead to a shared file system."""
    CLAIM = "claim"


def stays_behind(kind: VolumeKind, mount: Mount, host: Iterable[Mount]) -> bool:
    """Return whether the job's next pod may lack what the job writes on a mount.

    :param host: the node's mounts.
    """
    if mount.read_only:
        return False
    if kind is VolumeKind.POD:
        return True
    if mount.kind not in NODE_LOCAL:
        return False
    # A claim follows its pod, also as a disk with ext4. Only a local volume is lost with its node.
    if kind is VolumeKind.CLAIM:
        return any(_LOCAL_VOLUME in other.point and _contains(other, mount) for other in host)
    return True


def has_other_writers(kind: VolumeKind, mount: Mount, others: Iterable[Mount], host: Sequence[Mount]) -> bool:
    """Return whether a new file on a volume may be somebody else's.

    :param others: the volumes of the node's other containers.
    """
    if kind is VolumeKind.NODE and _is_of_system(mount, host):
        return True
    for other in others:
        if other.read_only:
            continue
        if _contains(mount, other):
            return True
        # On most nodes some daemon mounts `/` or the kubelet's folder, and writes no job's data.
        if _contains(other, mount) and not _is_of_system(other, host, _KUBELET_TREES):
            return True
    return False


def _contains(outer: Mount, inner: Mount) -> bool:
    return outer.device == inner.device and is_within(inner.source, outer.source)


def _is_of_system(mount: Mount, host: Iterable[Mount], more_trees: Sequence[str] = ()) -> bool:
    """Return whether a mount shows a folder in which the node's own services write."""
    paths = (
        normpath(f"{other.point.rstrip('/')}/{mount.source.removeprefix(other.source).lstrip('/')}")
        for other in host
        if _contains(other, mount)
    )
    # The longer paths are those of the kubelet and the runtime.
    path = min(paths, key=len, default="")
    return path in _SYSTEM_FOLDERS or any(is_within(path, tree) for tree in (*_SYSTEM_TREES, *more_trees))
