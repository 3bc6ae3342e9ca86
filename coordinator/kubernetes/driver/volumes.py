"""Tells takes what a pod's spec says about its volumes (docs/internals/pod-volumes.md)."""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.wrapping import training_container
from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind

_KINDS = {
    "emptyDir": VolumeKind.POD,
    "ephemeral": VolumeKind.POD,
    "hostPath": VolumeKind.NODE,
    "csi": VolumeKind.NODE,
    "persistentVolumeClaim": VolumeKind.CLAIM,
}
"""All other sources are read-only, or name storage outside the node."""


def volume_kinds(pod: Any) -> dict[str, VolumeKind]:
    """Return the kind of each volume that the training container can write, by its `mountPath`. Pure."""
    spec = pod["spec"]
    sidecars = list(spec["containers"])
    trainer = sidecars.pop(training_container(pod))
    sidecars += [init for init in spec.get("initContainers", ()) if init.get("restartPolicy") == "Always"]
    of_sidecars = {mount["name"] for sidecar in sidecars for mount in _writable_mounts(sidecar)}
    kinds = {}
    for volume in spec.get("volumes") or ():
        # A sidecar keeps credentials in memory, and the new pod's must not be replaced by old ones.
        if "emptyDir" in volume and volume["name"] in of_sidecars:
            continue
        for source in _KINDS.keys() & volume.keys():
            kinds[volume["name"]] = _KINDS[source]
    mounts = _writable_mounts(trainer)
    return {mount["mountPath"]: kinds[mount["name"]] for mount in mounts if mount["name"] in kinds}


def _writable_mounts(container: Any) -> list[Any]:
    return [mount for mount in container.get("volumeMounts") or () if not mount.get("readOnly")]
