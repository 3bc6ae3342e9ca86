"""Finds the running containers of runtimes that run as root, through each one's monitor process: conmon, or
containerd's shim.

A monitor is the parent of a container's first process, and knows its OCI bundle. So we need no runtime's
default path or socket, and from a pod with `hostPID` we can read the host's files through the monitor's
/proc/PID/root. Anybody can start a program named like a monitor. We therefore trust only one that runs as
root with CAP_SYS_ADMIN in our own user and pid namespaces, and only files that nobody but root can write.
"""

from __future__ import annotations

import errno
import json
import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import trusted_paths
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError

UNREADABLE = (OSError, ValueError, KeyError, ProcessGoneError)
"""The exceptions that reading a container's files and processes can raise while it starts or ends."""
_CAP_SYS_ADMIN = 21
_SHIM = "containerd-shim"
_RUNC_STATE = Path("/run/runc")
_CRI = "io.kubernetes.cri."
_CRIO_NAME = re.compile(r"k8s_([^_]+)_([^_]+)_([^_]+)_[^_]+_\d+")


@dataclass(frozen=True, slots=True)
class RuntimeMonitor:
    """The runtime's process that supervises a container from outside: conmon, or containerd's shim."""

    pid: int
    options: dict[str, str]
    """The command-line options of conmon or the shim: each word, mapped to the word after it."""

    @property
    def root(self) -> Path:
        """The path through which we reach the root folder of conmon or the shim, which may be in another
        mount namespace than ours.
        """
        has_our_mounts = procfs.namespace(self.pid, "mnt") == procfs.namespace(os.getpid(), "mnt")
        return Path("/") if has_our_mounts else PROC / str(self.pid) / "root"

    def resolve(self, path: str | Path) -> str:
        """Resolve the symbolic links in a path as conmon or the shim sees it. Unresolved, they could lead out
        of that process's root folder.
        """
        with trusted_paths.open_path(path, self.root) as file:
            return os.readlink(f"/proc/self/fd/{file.fd}")

    def read(self, path: str | Path) -> Any:
        """Read and parse a JSON file at a path as conmon or the shim sees it.

        :raises PermissionError: a user could have written it.
        """
        with trusted_paths.open_path(path, self.root) as file:
            users_may_write = file.stat.st_uid != 0 or file.stat.st_mode & stat.S_IWOTH
            if users_may_write or not stat.S_ISREG(file.stat.st_mode):
                raise PermissionError(errno.EPERM, "not a file that only root can write", str(path))
            return json.loads(Path(f"/proc/self/fd/{file.fd}").read_bytes())


@dataclass(frozen=True, slots=True)
class OciBundle:
    """A running container as its OCI bundle and its conmon or shim describe it, which is cheap to read. The
    fields mean the same as those of the fuller `Container`.
    """

    runtime: str
    id: str
    name: str
    init: int
    monitor: RuntimeMonitor
    folder: Path
    """The folder of the OCI bundle, as the container's conmon or shim sees it."""
    config: dict[str, Any]
    """The parsed config.json of the container's bundle (OCI runtime specification)."""
    image: str = ""
    pod: str = ""
    namespace: str = ""


def running() -> list[OciBundle]:
    """Return all running containers except pods' pause containers. It costs one readlink of /proc/PID/exe for
    each process of the machine.
    """
    bundles: list[OciBundle] = []
    for name in filter(str.isdigit, os.listdir(PROC)):
        with suppress(*UNREADABLE):
            program = program_of(int(name))
            is_named_like_monitor = program == "conmon" or program.startswith(_SHIM)
            if is_named_like_monitor and _is_root(int(name)):
                words = os.fsdecode((PROC / name / "cmdline").read_bytes()).split("\0")
                options: dict[str, str] = {}
                for word, next_word in pairwise(words):
                    options.setdefault(word, next_word)
                monitor = RuntimeMonitor(int(name), options)
                bundles += _of_conmon(monitor) if program == "conmon" else _of_shim(monitor)
    with suppress(OSError):
        bundles += _of_runc({bundle.id for bundle in bundles})
    return [bundle for bundle in bundles if bundle.name]


def program_of(pid: int) -> str:
    """Return the file name of a process's executable. Its `comm` can't be trusted: a user chooses that, even
    for a setuid program.
    """
    return os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)").rpartition("/")[2]


def _is_root(pid: int) -> bool:
    """Return whether a process has the rights of the node's root, so that no user can have forged it."""
    status = procfs.status(pid)
    # All four uids count: a setuid program that a user has started keeps that user's real uid.
    if set(status["Uid"].split()) != {"0"}:
        return False
    # A container's root has uid 0 too, but lacks this capability, or has namespaces of its own.
    if not int(status["CapEff"], 16) & (1 << _CAP_SYS_ADMIN):
        return False
    return all(procfs.namespace(pid, kind) == procfs.namespace(os.getpid(), kind) for kind in ("user", "pid"))


def _of_conmon(monitor: RuntimeMonitor) -> Iterator[OciBundle]:
    """Yield a conmon's container. Its options give the pid file (-p), bundle (-b), id (-c) and name (-n)."""
    options = monitor.options
    if "--exec-process-spec" in options:  # this conmon serves an `exec`, not a container
        return
    init = monitor.read(options["-p"])
    folder = Path(options["-b"])
    if procfs.read_stat(init).ppid == monitor.pid:
        config = monitor.read(folder / "config.json")
        yield with_names(OciBundle("podman", options["-c"], options["-n"], init, monitor, folder, config))


def _of_shim(monitor: RuntimeMonitor) -> Iterator[OciBundle]:
    """Yield the containers of a containerd shim. One shim serves a whole pod: it runs in its first
    container's bundle, and the other bundles lie beside that.
    """
    bundles = (PROC / str(monitor.pid) / "cwd").readlink().parent
    children = procfs.children(monitor.pid)
    reachable_folder = monitor.root / bundles.relative_to("/")
    for name in os.listdir(reachable_folder):
        with suppress(*UNREADABLE):
            init = int((reachable_folder / name / "init.pid").read_bytes())
            if init not in children:
                continue
            config = monitor.read(bundles / name / "config.json")
            # The bundle of a container that has ended may name a pid that is in use again.
            pod_id = config.get("annotations", {}).get(f"{_CRI}sandbox-id")
            if monitor.options["-id"] in (name, pod_id):
                yield with_names(OciBundle("containerd", name, name, init, monitor, bundles / name, config))


def _of_runc(claimed: set[str]) -> Iterator[OciBundle]:
    """Yield the containers of plain runc. No conmon or shim supervises them, so they are found only in runc's
    default state folder.
    """
    this_process = RuntimeMonitor(os.getpid(), {})
    for name in set(os.listdir(_RUNC_STATE)) - claimed:
        with suppress(*UNREADABLE):
            state = this_process.read(_RUNC_STATE / name / "state.json")
            init = state["init_process_pid"]
            if procfs.read_stat(init).starttime == state["init_process_start"]:
                labels = dict(label.split("=", 1) for label in state["config"]["labels"])
                folder = Path(labels["bundle"])
                yield OciBundle(
                    "runc", name, name, init, this_process, folder, this_process.read(folder / "config.json")
                )


def with_names(bundle: OciBundle) -> OciBundle:
    """Return a container's description, completed with the container and pod names that users know, and with
    its real runtime: a conmon may belong to podman or CRI-O, and a shim to Docker or containerd. A pod's
    pause container gets no name.

    Whether the container is in a pod is decided by the command line of conmon or the shim. Annotations could
    be forged: podman copies them from the image, and CRI-O from the pod's annotations and labels.
    """
    options = bundle.monitor.options
    annotations = bundle.config.get("annotations", {})
    if bundle.runtime == "podman":
        if "--api-version" in options:  # only podman passes this option
            return bundle
        match = _CRIO_NAME.fullmatch(bundle.name)  # CRI-O builds the name from what the kubelet says
        if not match:
            return bundle
        name, pod, namespace = match.groups()
        return replace(
            bundle, runtime="cri-o", name="" if name == "POD" else name, pod=pod, namespace=namespace
        )
    if options["-namespace"] == "moby":
        return replace(
            bundle, runtime="docker", name=docker_record(bundle).get("Name", bundle.id).lstrip("/")
        )
    if options["-namespace"] == "k8s.io" and f"{_CRI}container-type" in annotations:
        if annotations[f"{_CRI}container-type"] != "container":
            return replace(bundle, name="")
        # A pod can't forge these: containerd writes them after the annotations that it passes on.
        keys = ("container-name", "image-name", "sandbox-name", "sandbox-namespace")
        name, image, pod, namespace = (annotations[_CRI + key] for key in keys)
        return replace(bundle, name=name, image=image, pod=pod, namespace=namespace)
    return replace(bundle, name=annotations.get("nerdctl/name") or bundle.id)


def docker_record(bundle: OciBundle) -> dict[str, Any]:
    """Read Docker's config.v2.json for a container. It lies beside the files that Docker mounts into /etc."""
    for mount in bundle.config.get("mounts", ()):
        folder = Path(mount.get("source", "")).parent
        if folder.name == bundle.id:
            return dict(bundle.monitor.read(folder / "config.v2.json"))
    return {}
