"""Records that several messages contain. Each is the JSON form of a dataclass, which explains its fields."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, NotRequired, TypedDict, cast

from cw_snapshot.snapshot.findings import FindingJson as FindingJson
from cw_snapshot.storage.catalog.owners import OwnerFields

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.lease_rules import Lease

RUN_LABEL = "kubernetes.run"
"""The label of an unchanged job in pods. Its value is the name of the run."""


class JobFields(OwnerFields, total=False):
    """The JSON fields that two records share: a node's record of one tree, and the coordinator's record of a
    job on a cluster.
    """

    id: str
    incarnation: int
    command: list[str]
    started: str
    labels: dict[str, str]
    restored_from: str
    first_started: str
    ends: float | None
    former_addresses: dict[str, str]
    first_addresses: dict[str, str]
    start_findings: list[FindingJson]
    mentioned_paths: list[str]


class JobRecordJson(JobFields, total=False):
    """What a restore or migration reads of a tree's record, which travels whole. `JobRecord` declares it."""

    folder: str
    log: str
    status: str
    root: int
    set_aside: list[int]
    ranks: int | None


class LeaseJson(TypedDict):
    """A `Lease`, including its secret key."""

    job: str
    serial: int
    incarnation: int
    started: str
    trees: int
    term: float
    witnesses: dict[str, str]
    key: str
    complete: bool


def lease_json(lease: Lease) -> LeaseJson:
    return cast(LeaseJson, asdict(lease))


class LeaseHolderJson(TypedDict):
    serial: int
    tree: int
    node: str
    term: float


class LeaseStateJson(TypedDict):
    leases: list[LeaseJson]
    holders: dict[str, LeaseHolderJson]
    fenced: int
    void: bool


class WriteStatsJson(TypedDict, total=False):
    """A `WriteStats` as JSON: how many bytes and chunks a take read, found to be zero or duplicate, and
    stored; for one tree, or summed over a job.
    """

    seen_bytes: int
    zero_bytes: int
    known_bytes: int
    peer_bytes: int
    new_bytes: int
    stored_bytes: int
    chunks: int
    new_chunks: int


class ProcessIdentity(TypedDict):
    """Identifies a process even after its pid is reused, or the machine has booted again."""

    pid: int
    starttime: int
    """In clock ticks after boot."""
    boot: str
    space: NotRequired[int]
    """The inode of the pid namespace in which `pid` counts."""


class ContainerJson(TypedDict):
    """The runtime and image of the container in which a tree was taken: the fields of a `Container` that the
    coordinator reads.
    """

    runtime: str
    image: str
    image_digest: str
