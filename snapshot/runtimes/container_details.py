"""Builds a :class:`Container` from a container's OCI bundle and its runtime's records."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.kernel import mounts, procfs
from cw_snapshot.snapshot.runtimes import containerd
from cw_snapshot.snapshot.runtimes.bundles import OciBundle, docker_record
from cw_snapshot.snapshot.runtimes.container import Container, Volume
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

_CPU_PERIOD = 100_000
"""The kernel's default period of a CPU quota, in microseconds."""
_ROOT_CAPABILITIES = frozenset({"CAP_SYS_ADMIN", "CAP_SYS_PTRACE"})
"""Not all are asked for: a privileged container gets only those that its runtime has."""


def describe(bundle: OciBundle) -> Container:
    """Describe a running container. Raises one of `bundles.UNREADABLE` if it has ended or its runtime doesn't
    answer.
    """
    image, digest = _image(bundle)
    networks = {procfs.namespace(pid, "net") for pid in (bundle.init, bundle.monitor.pid, os.getpid())}
    has_nodes_users = procfs.namespace(bundle.init, "user") == procfs.namespace(bundle.monitor.pid, "user")
    return Container(
        bundle.runtime,
        bundle.id,
        bundle.name,
        bundle.init,
        image=bundle.image or image,
        image_digest=digest,
        pod=bundle.pod,
        namespace=bundle.namespace,
        uid=host_uid(bundle.config),
        volumes=volumes(bundle.config),
        limits=limits(bundle.config),
        upper=_upper(bundle),
        own_network=len(networks) > 1,
        privileged=has_nodes_users and is_privileged(bundle.config),
    )


def is_privileged(config: dict[str, Any]) -> bool:
    """Return whether an OCI configuration is that of a privileged container in the node's user namespace.

    The specification has no such flag, and a pod's owner can write annotations. So this looks for what
    runtimes make of `privileged`: root's capabilities, an unmasked /proc, and access to all devices.
    """
    linux = config["linux"]
    # A privileged pod with `hostUsers: false` is root only in a user namespace of its own.
    if any(namespace["type"] == "user" for namespace in linux.get("namespaces") or ()):
        return False
    if not _ROOT_CAPABILITIES.issubset(config["process"].get("capabilities", {}).get("bounding") or ()):
        return False
    if linux.get("maskedPaths") or linux.get("readonlyPaths"):
        return False
    # `capabilities` and `procMount` can give a pod all of the above. Only `privileged` gives it this.
    return _allows_all_devices(linux.get("resources", {}).get("devices") or ())


def _allows_all_devices(rules: Iterable[dict[str, Any]]) -> bool:
    """Return whether the rules of a device cgroup leave every device open. Later rules override earlier."""
    allows_all = False
    for rule in rules:
        # A missing type or number matches all. Some runtimes write that as "a" and -1.
        matches_all = {rule.get("type"), rule.get("major"), rule.get("minor")} <= {None, "", "a", -1}
        if not rule["allow"]:
            allows_all = False
        elif matches_all and set(rule.get("access", "")) == set("rwm"):
            allows_all = True
    return allows_all


def host_uid(config: dict[str, Any]) -> int:
    """Return the uid on the host with which an OCI configuration starts its process."""
    uid = int(config["process"]["user"].get("uid", 0))
    for id_range in config["linux"].get("uidMappings", ()):
        if 0 <= uid - id_range["containerID"] < id_range["size"]:
            return int(id_range["hostID"] + uid - id_range["containerID"])
    return uid


def volumes(config: dict[str, Any]) -> tuple[Volume, ...]:
    """Return the bind mounts that the user asked for, sorted by destination."""
    by_point = {}
    for mount in config.get("mounts", ()):
        options = {mount.get("type"), *mount.get("options", ())}
        point = os.path.normpath("/" + mount["destination"].lstrip("/"))
        if options & {"bind", "rbind"} and not is_runtime_mount(point):
            by_point[point] = Volume(point, mount["source"], "ro" in options)
    return tuple(by_point[point] for point in sorted(by_point))


def limits(config: dict[str, Any]) -> dict[str, float]:
    """Return the memory, CPU and pids limits that an OCI configuration sets."""
    resources = config["linux"].get("resources", {})
    memory = resources.get("memory", {})
    cpu = resources.get("cpu", {})
    pids = resources.get("pids", {})
    configured = {
        "memory_bytes": memory.get("limit", 0),
        "cpus": cpu.get("quota", 0) / (cpu.get("period") or _CPU_PERIOD),
        "pids": pids.get("limit", 0),
    }
    return {name: limit for name, limit in configured.items() if limit > 0}


def _upper(bundle: OciBundle) -> Path | None:
    """Return the path by which this process reaches the upperdir of the container's root overlay, or None. It
    is read from the mount table of the container's conmon or shim, not the container's, which could mount an
    overlay with forged options.
    """
    monitor = bundle.monitor
    root_folder = monitor.resolve(bundle.folder / bundle.config["root"]["path"])
    mount = mounts.visible_to(monitor.pid).get(root_folder)
    if mount is None or not mount.upper:
        return None
    # With many layers, podman shortens the options to paths relative to the folder of all layers.
    return monitor.root / monitor.resolve(Path(mount.point).parent.parent / mount.upper).lstrip("/")


def _image(bundle: OciBundle) -> tuple[str, str]:
    """Return the name and the digest of a container's image; each is empty if the runtime doesn't say."""
    monitor = bundle.monitor
    if bundle.runtime == "containerd":
        socket = monitor.root / monitor.resolve(monitor.options["-address"]).lstrip("/")
        return containerd.image(socket, monitor.options["-namespace"], bundle.id)
    if bundle.runtime == "docker":
        record = docker_record(bundle)
        return record.get("Config", {}).get("Image", ""), record.get("Image", "")
    if bundle.runtime == "runc":
        return "", ""
    # podman and CRI-O share a storage library, which lists its containers two folders above their data.
    for data_folder in (bundle.folder, Path(monitor.options.get("--persist-dir", bundle.folder))):
        for name in ("containers.json", "volatile-containers.json"):
            with suppress(FileNotFoundError):
                for record in monitor.read(data_folder.parent.parent / name):
                    if record["id"] == bundle.id and record.get("image"):
                        image_name = json.loads(record["metadata"]).get("image-name", "")
                        return image_name, f"sha256:{record['image']}"
    return "", ""
