"""The description of a running container and its volumes."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import StoredContainerJson


SANDBOX = "sandbox"
"""The value of `Container.runtime` for a sandbox: processes that have another root folder or user namespace,
but that no container runtime running as root manages. Examples are bubblewrap, enroot, Apptainer and rootless
podman.
"""
SLURM = "slurm"
"""The value for a Slurm task behind cw-task or cw-standby. It has the node's files. Like a container, it has
cgroups, rights and standard streams of its own, which a restore takes from the next one.
"""


@dataclass(frozen=True, slots=True)
class Volume:
    """A file or folder of the host that is mounted into a container because its user asked for that."""

    destination: str
    source: str
    """The path on the host that is mounted. For a sandbox such as enroot, only mountinfo is known, so it is
    the path from the root of the mounted file system.
    """
    read_only: bool = False


@dataclass(frozen=True, slots=True)
class TaskStart:
    """What cw-task says about the start of a Slurm task. Its user can forge it, which affects only that
    user's job.
    """

    began_ns: int
    """In nanoseconds since 1970, by the clock that stamps files."""
    container: int = 0
    """In Apptainer: which of the containers that the task has started this one is, from 1. Otherwise 0."""
    image: str = ""
    image_digest: str = ""


@dataclass(frozen=True, slots=True)
class Container:
    """A running container or sandbox. Fields that its runtime does not provide are empty."""

    runtime: str
    """The runtime's name: podman, containerd, docker, cri-o, runc, sandbox or slurm."""
    id: str
    name: str
    """The container's name; in a pod, the one in the pod's spec."""
    init: int
    """The pid of the container's first process, in the pid namespace of this cw-snapshot process."""
    image: str = ""
    image_digest: str = ""
    """The digest that identifies the container's image on every node: the image id, or with containerd the
    OCI chain id of its layers.
    """
    pod: str = ""
    namespace: str = ""
    """The Kubernetes namespace of its pod."""
    uid: int = 0
    """The uid, as the host sees it, that the container was configured to run as. For a sandbox such as
    bubblewrap, the uid of the user who created it.
    """
    volumes: tuple[Volume, ...] = ()
    limits: dict[str, float] = field(default_factory=dict, hash=False)
    """The resource limits that the container was started with, under the keys `memory_bytes`, `cpus` (the
    quota, in CPUs) and `pids`. A key is missing if there is no such limit.
    """
    upper: Path | None = None
    """The path by which we reach the upperdir of the container's root overlay while it runs; None if there is
    none.
    """
    own_network: bool = False
    """Whether the container's addresses must be read in its own network namespace, because that is not both
    its runtime's and ours. This includes a pod with `hostNetwork` if we run in a pod network.
    """
    task: TaskStart | None = None
    """For a sandbox: set if its processes are a Slurm task behind cw-task, whose cw-reaper is `init`."""
    privileged: bool = False
    """Whether its runtime has started it as privileged, in the node's user namespace. Whoever may start such
    a container is root on the node.
    """

    @property
    def owner(self) -> str:
        """The owner whose snapshots may be restored into this container: `kubernetes:NAMESPACE` for a pod,
        else `uid:UID`.
        """
        return f"kubernetes:{self.namespace}" if self.namespace else f"uid:{self.uid}"

    def to_json(self) -> StoredContainerJson:
        """Return the fields that still mean something when the container is gone."""
        passing = ("init", "upper", "task")
        lasting = {name: value for name, value in asdict(self).items() if name not in passing}
        lasting |= {"volumes": [asdict(volume) for volume in self.volumes], "owner": self.owner}
        return cast("StoredContainerJson", lasting)

    def __str__(self) -> str:
        if self.pod:
            return f"container {self.name} of pod {self.namespace}/{self.pod}"
        if self.runtime == SANDBOX:
            return f"the sandbox of pid {self.init}"
        if self.runtime == SLURM:
            return f"a task of Slurm step {self.name}"
        return f"{self.runtime} container {self.name}"
