"""What the coordinator and the nodes tell each other about containers in a migration."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, Topic, TreeQuestion


class ContainerQuestion(JobQuestion):
    tree: int | None
    """None for a job of one container."""


class ContainerAnswer(TypedDict):
    standby: bool
    """Whether a cw-standby tends the tree. If not, the other fields are None."""
    interfaces: dict[str, list[str]] | None
    """The container's addresses by interface; None if it uses its node's network."""
    job: dict[str, Any] | None
    """For tree 0, the job's `ClusterJob` in the node's state directory, if there is one."""


CONTAINER = Topic[ContainerQuestion, ContainerAnswer]("container")


class ContainerFlowQuestion(TreeQuestion):
    """Asks a node to open one end of a test connection in the network of the tree's container.

    The connection begins without a SYN, as a migrated one does. That shows whether the network lets it pass.
    """

    standby: str
    """Unless empty, use the container of this waiting standby (PID-STARTTIME) instead."""
    own: Sequence[Any]
    """The IP address and port of this end."""
    peer: Sequence[Any]
    sends: bool
    """Send a byte and wait for its acknowledgement. Otherwise answer at once, and keep the end open."""


class ContainerFlowAnswer(TypedDict):
    problem: str
    """Why the end could not be opened; empty if it could."""
    stopped: str
    """Why the byte counts as stopped by the network; empty if it was acknowledged, or none was sent."""


CONTAINER_FLOW = Topic[ContainerFlowQuestion, ContainerFlowAnswer]("container-flow")


class ContainerMigrationInfo(TypedDict, total=False):
    """What one participant needs to migrate a container. It comes with the input of AHEAD or REBUILD, and is
    kept in the prepared record.
    """

    alone: bool
    """The job has one container, so its record is among the jobs of one node."""
    standby: str
    """The standby, as PID-STARTTIME, that gives the tree away or receives it."""
    incarnation: int
    """For a destination, the number of the job's incarnation."""
    to: str
    """For a source, the destination node."""
    job: dict[str, Any]
    """The job's `ClusterJob` after the commit, if the node that then has tree 0 must keep it."""


class PodHostsJson(TypedDict, total=False):
    """`pods/JOB.json` in the cluster store; `PodHosts` explains it."""

    nodes: list[str]
    standby: str
