"""What the lead asks of one member of an operation.

Each member gets its own order, which is its role. All orders of an operation have the same phases.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.protocol.barrier import (
    GPU_TAKE,
    MIGRATION,
    MIGRATION_PLAN,
    NCCL_TAKE,
    PLAN_ONLY,
    RESTORE,
    TAKE,
    Phase,
)
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.manifest import ManifestRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode
    from cw_snapshot.snapshot.containers.placeholder import Placeholder
    from cw_snapshot.snapshot.memory.shadows.journal import InjectedShadowFault


@dataclass(frozen=True, slots=True)
class NodeTakeRequest:
    """Take one tree."""

    job: str
    tree: int = 0
    root: int = 0
    """Pid of a tree that we did not start; 0 for the job's own."""
    stop: bool = False
    force: bool = False
    gpu: bool = False
    plan_only: bool = False
    collapse: bool = False
    """The wire carries neither this nor `fault`."""
    fault: InjectedShadowFault | None = None
    nccl: timedelta | None = None
    """With `gpu`: take NCCL's communicators down, within this time. None for agents that can't."""
    shelf: str = ""
    """Where pages go first in the node's cache; empty to bypass it."""

    @property
    def phases(self) -> tuple[Phase, ...]:
        if self.plan_only:
            return PLAN_ONLY
        phases = NCCL_TAKE if self.nccl else GPU_TAKE if self.gpu else TAKE
        return (*phases, Phase.UPLOAD) if self.shelf else phases


@dataclass(frozen=True, slots=True)
class AddressTables:
    """Old addresses mapped to new ones; `BeginRestore` in wire/agent.proto explains each table."""

    own: Mapping[str, str]
    peers: Mapping[str, str]
    endpoints: Mapping[str, str]
    former: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class NodeRestoreRequest:
    """Restore one tree."""

    job: str
    tree: int
    snapshot: str
    manifest: ManifestRef
    incarnation: int
    record: Mapping[str, Any]
    """The tree's JobRecord at the take; empty for a tree that we did not start."""
    files: FilePolicy
    redirect_to: Path | None
    trust: bool
    plan_only: bool
    addresses: AddressTables | None = None
    """None if the tree is the whole job, and keeps its addresses."""
    into: Placeholder | None = None
    """Its new container. `record` then has that container's labels and owner."""

    @property
    def phases(self) -> tuple[Phase, ...]:
        return PLAN_ONLY if self.plan_only else RESTORE


class MigrationRole(StrEnum):
    """What a member does in a move. A moving tree has two members."""

    SOURCE = "source"
    DESTINATION = "destination"
    STAYING = "staying"


@dataclass(frozen=True, slots=True)
class NodeMigrationRequest:
    """Play a role for one tree in a move; `BeginMove` in wire/agent.proto explains the fields."""

    job: str
    tree: int
    role: MigrationRole
    decider: DecidingNode = field(repr=False)
    plan_only: bool = False
    decides: bool = False
    link_host: str = ""
    link_key: bytes = field(default=b"", repr=False)
    trust: bool = False
    addresses: AddressTables | None = None
    operation: str = ""
    """Filled in on the way to the node."""

    @property
    def phases(self) -> tuple[Phase, ...]:
        return MIGRATION_PLAN if self.plan_only else MIGRATION


NodeRequest = NodeTakeRequest | NodeRestoreRequest | NodeMigrationRequest
