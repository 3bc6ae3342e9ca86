"""The record of a job on several nodes, and that of its unfinished migration. `cluster.py` stores both."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Literal

from cw_snapshot.coordinator.records.directory import parse_record
from cw_snapshot.coordinator.records.store.interface import (
    Document,
)

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.records import JobFields
    from cw_snapshot.snapshot.findings import FindingJson
    from cw_snapshot.storage.format.commit import Commit

UNMOVED_FIELDS = (
    "kind",
    "should_run",
    "exit_code",
    "stopping",
    "awaits_lease",
    "folder",
    "mentioned_paths",
)
"""The fields that no migration changes. The stored migrations of earlier releases lack them."""


@dataclass(frozen=True, slots=True)
class ClusterJob:
    """The record of a job on several nodes, which describes its newest incarnation.

    Four fields describe the job's end:

        stopping      `take --stop` is about to kill the trees
        stop_asked    a user wants the job to end, but trees may still run
        stopped       `stop` has ended the trees on all nodes
        should_run    False after `stop_asked` or `stopped`, and also if the job has ended by itself

    The records of earlier releases lack fields, so each default must mean what such a record means.
    """

    id: str
    incarnation: int
    nodes: list[str]
    """The node of each tree, in NODE_RANK order."""
    command: list[str]
    started: str
    user: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    restored_from: str = ""
    former_addresses: dict[str, str] = field(default_factory=dict)
    """Maps the IP addresses that the job had on earlier nodes, before a restore, to its current ones."""
    ends: float | None = None
    """When the job's Slurm allocation ends (its time limit), in seconds since 1970; None if that is
    unknown.
    """
    stopped: bool = False
    """Whether `cw-snapshot stop` has ended the job on every node that could still run it."""
    redirects: list[list[Any]] = field(default_factory=list)
    """The job's ports that migrations have moved to another node, oldest first. Each is [kind of socket,
    address that peers know, port, real address]. New connections to the known address and port are redirected
    to the real address. Port 0 is every other port of an address that the job has left.
    """
    aliases: list[list[Any]] = field(default_factory=list)
    """The job's UDP ports that have moved to another IP address in this incarnation, while peers still use
    the old one. Each is [kind of socket, address that peers know, port, real address]; see
    docs/internals/routes.md.
    """
    owner: str = ""
    """The job's owner, such as `uid:N` or `kubernetes:NAMESPACE`. If empty, the owner is the Unix user that
    the job runs as.
    """
    lease: float = 0
    """The term of the job's lease in seconds; 0 if it has none (docs/internals/leases.md)."""
    stop_asked: bool = False
    """Whether `stop` has begun or `take --stop` has ended the job, so that it must not be recovered."""
    leaving: list[str] = field(default_factory=list)
    """The nodes that the job is being moved off, by a recovery or by a stop and restore. If this is set and
    the job is down, that move is unfinished.
    """

    first_started: str = ""
    """For a restored job, when `cw-snapshot run` first started it, in UTC and ISO 8601. Empty if unknown."""
    start_findings: list[FindingJson] = field(default_factory=list)
    """The findings of the preflight checks when the job's trees were started, each as a JSON object."""
    first_nodes: list[str] = field(default_factory=list)
    """The node on which each tree was started, by whose addresses the job knows it. Empty until the job's
    first restore or migration.
    """
    witnesses: list[str] = field(default_factory=list)
    """The witnesses of the job's lease, in a cluster with a store. If empty, they are the cluster file's."""
    kind: Literal["processes", "containers", ""] = ""
    """What the job's trees run in. Empty if an older release has written the record."""
    should_run: bool | None = None
    """False after a stop, or once every tree was seen to end. None if an older release has written the
    record: then only the nodes can tell whether the job has ended by itself.
    """
    exit_code: int | None = None
    """The highest exit status of its trees, once every tree was seen to end."""
    stopping: bool = False
    """Whether `take --stop` has a durable snapshot, and is about to kill the trees. If that command dies, the
    trees show whether it has killed them.
    """
    awaits_lease: bool = False
    """Whether a restore has recorded this incarnation, and has no lease for it yet. No tree of it has run."""
    folder: str = ""
    """The working folder that `run` has given the job. After a restore, only its snapshot says so."""
    mentioned_paths: list[str] = field(default_factory=list)
    """The paths in the variables that `run` has given the job. It may write there."""
    first_addresses: dict[str, str] = field(default_factory=dict)
    """Maps the addresses that a tree has moved to, to those that it had at the job's start."""

    def __post_init__(self) -> None:
        # Older releases record a stop only in these two fields.
        if self.stopped or self.stop_asked:
            object.__setattr__(self, "should_run", False)

    @classmethod
    def of_commit(cls, commit: Commit) -> ClusterJob | None:
        """Return the job's record as it was at a take, or None if the job ran on one machine."""
        recorded = commit.summary.get("cluster_job")
        if not recorded:
            return None
        required = {"id": commit.job, "incarnation": commit.incarnation, "nodes": [], "command": []}
        return parse_record({**required, "started": "", **recorded}, cls, commit.snapshot)

    def after_migration(self, after: ClusterJob) -> ClusterJob:
        """Return `after`, the record that a migration has computed, completed from this current record.

        A migration can't know of a stop that was requested meanwhile.
        """
        preserved_fields = {name: getattr(self, name) for name in (*UNMOVED_FIELDS, "stop_asked")}
        return replace(after, **preserved_fields)

    @property
    def in_containers(self) -> bool:
        """Return whether the job's trees run in containers."""
        if self.kind:
            return self.kind == "containers"
        # Jobs in containers have an owner and no user, whereas a job of `run --user` has both.
        return bool(self.owner) and not self.user

    @property
    def start_nodes(self) -> list[str]:
        """Return the node on which each tree was started. For a job that an older release has moved, these
        are the oldest that are known.
        """
        return list(self.first_nodes or self.nodes)

    @property
    def may_run_on(self) -> list[str]:
        """Return the nodes that must confirm that the job has ended before another incarnation begins."""
        return [] if self.stopped else self.nodes


def first_start_of(record: JobFields) -> str:
    """Return when `cw-snapshot run` first started the job of this record, in ISO 8601, or "" if that is
    unknown. Restores keep this time, so it tells the job from others that have used the same id.
    """
    return str(record.get("first_started" if record.get("restored_from") else "started", ""))


@dataclass(frozen=True, slots=True)
class OpenMigration:
    """The coordinator's record of an unfinished migration. It exists from just before the nodes prepare to
    commit (the phase YIELD) until every node has committed or aborted.
    """

    operation: str
    job: str
    decider: str
    """The node that decides whether the migration commits."""
    nodes: list[str]
    """All nodes that take part in the migration."""
    after: dict[str, Any]
    """The job's record as it will be if the migration commits (outcome `went`)."""
    verdict: str = ""
    """The migration's outcome, `went` (committed) or `ended` (aborted). Empty until it is known and the job's
    record has been updated to match.
    """
    alone: bool = False
    """The job has one container, and so no record besides this one."""

    @property
    def job_after(self) -> ClusterJob:
        return ClusterJob(**self.after)


def document_of(record: ClusterJob | OpenMigration) -> Document:
    """As `asdict`, without its deep copy: a field may have a million entries."""
    return {record_field.name: getattr(record, record_field.name) for record_field in fields(record)}
