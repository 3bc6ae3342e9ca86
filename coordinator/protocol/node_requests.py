"""What the coordinator asks of each participant at the start of a take, a restore or a migration.

Each participant gets a request of its own. All requests of an operation have the same phases.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.protocol.barrier import (
    GPU_MIGRATION,
    GPU_TAKE,
    MIGRATION,
    MIGRATION_PLAN,
    NCCL_TAKE,
    PLAN_ONLY,
    RESTORE,
    TAKE,
    Phase,
)
from cw_snapshot.coordinator.protocol.messages.restore import RestoreRecord
from cw_snapshot.coordinator.protocol.messages.take import PreviousTree
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.manifest import ManifestRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode
    from cw_snapshot.snapshot.containers.placeholder import Placeholder
    from cw_snapshot.snapshot.memory.shadows.journal import InjectedShadowFault


@dataclass(frozen=True, slots=True)
class GroupRequest:
    """The group of trees within which a take deduplicates: each tree claims its chunks, so that only one
    stores them. `Group` in wire/agent.proto explains the fields.
    """

    trees: tuple[int, ...]
    host: str
    key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class NodeTakeRequest:
    """Asks a node to take one tree."""

    job: str
    tree: int = 0
    root: int = 0
    """The pid of the root process of a tree that cw-snapshot did not start; 0 to find the tree from the job's
    record.
    """
    stop: bool = False
    force: bool = False
    gpu: bool = False
    plan_only: bool = False
    collapse: bool = False
    """Whether to merge the job's small pages into huge pages before the take, to shorten the pause. This
    works only for a job on the command's own machine: like the field `fault`, it is not sent to agents.
    """
    fault: InjectedShadowFault | None = None
    nccl: timedelta | None = None
    """The time limit for destroying the job's NCCL communicators. None if the job uses no GPUs."""
    shelf: str = ""
    """The name of the entry in the node's cache to which this take's pages go before they are uploaded; empty
    to bypass the cache.
    """
    group: GroupRequest | None = None
    """None on one machine, and in a dry run."""
    previous: PreviousTree | None = None
    """The tree in the job's previous snapshot, from which the node learns the chunks that it need not store;
    None if there is none.
    """
    digests_connections: bool = False
    """Whether the tree reports only a digest of its connections within the job; see `TreeConnections`."""

    @property
    def phases(self) -> tuple[Phase, ...]:
        if self.plan_only:
            return PLAN_ONLY
        phases: tuple[Phase, ...]
        if self.nccl:
            phases = NCCL_TAKE
        elif self.gpu:
            phases = GPU_TAKE
        else:
            phases = TAKE
        return (*phases, Phase.UPLOAD) if self.shelf else phases


@dataclass(frozen=True, slots=True)
class AddressTables:
    """Tables from a job's old IP addresses to its new ones."""

    own: Mapping[str, str]
    """For the addresses of this tree's old node."""
    peers: Mapping[str, str]
    """For the addresses of all the job's old nodes."""
    endpoints: Mapping[str, str]
    """By old ADDRESS:PORT, where several trees shared an address."""
    former: Mapping[str, str]
    """For all earlier addresses that no node of the job has now. It redirects later connections."""
    first: Mapping[str, str] = field(default_factory=dict)
    """In a restore, the other way round: from a new address to its tree's at the job's start."""


@dataclass(frozen=True, slots=True)
class NodeRestoreRequest:
    """Asks a node to restore one tree."""

    job: str
    tree: int
    snapshot: str
    manifest: ManifestRef
    incarnation: int
    record: RestoreRecord
    """The tree's record from the state directory at the time of the take, with its command, user and log.
    Those fields are missing for a tree that cw-snapshot did not start.
    """
    files: FilePolicy
    redirect_to: Path | None
    trust: bool
    plan_only: bool
    addresses: AddressTables | None = None
    """The tables from the job's old IP addresses to its new ones; None if this tree is the whole job and
    keeps its addresses.
    """
    into: Placeholder | None = None
    """The container to restore into, if any. The job record in this request then has that container's labels
    and owner.
    """

    @property
    def phases(self) -> tuple[Phase, ...]:
        return PLAN_ONLY if self.plan_only else RESTORE


class MigrationRole(StrEnum):
    """What a participant does in a migration. A migrating tree has two participants: a source and a
    destination.
    """

    SOURCE = "source"
    DESTINATION = "destination"
    STAYING = "staying"


@dataclass(frozen=True, slots=True)
class NodeMigrationRequest:
    """Asks a node to be the source or the destination of one tree in a migration, or to pause a tree that
    stays; `BeginMove` in wire/agent.proto explains the fields.
    """

    job: str
    tree: int
    role: MigrationRole
    decider: DecidingNode = field(repr=False)
    plan_only: bool = False
    decides: bool = False
    """Whether this participant is the one on the `decider` that records the migration's outcome."""
    link_host: str = ""
    """The source's address for the connection that carries the pages, which `link_key` encrypts."""
    link_key: bytes = field(default=b"", repr=False)
    trust: bool = False
    addresses: AddressTables | None = None
    operation: str = ""
    """The operation's id. It is set only on the node, from the coordinator's first gRPC message."""
    nccl: timedelta | None = None
    """The time limit for destroying the job's NCCL communicators; None without `migrate --gpu`."""
    more_link_hosts: tuple[str, ...] = ()
    containers: bool = False
    """Whether the coordinator knows the job as one in containers, and has chosen standbys for its trees."""
    former_digest: str = ""
    """For a tree that stays: a digest of the job's former addresses, of which it is sent only the changes."""

    @property
    def gpu(self) -> bool:
        """Whether the job may use GPUs."""
        return self.nccl is not None

    @property
    def phases(self) -> tuple[Phase, ...]:
        if self.plan_only:
            return MIGRATION_PLAN
        return GPU_MIGRATION if self.gpu else MIGRATION


NodeRequest = NodeTakeRequest | NodeRestoreRequest | NodeMigrationRequest
