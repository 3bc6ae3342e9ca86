"""The record of a tree that waits for a migration's outcome. Every agent loads this, so it imports little."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypedDict

from cw_snapshot.coordinator.protocol.messages.containers import ContainerMigrationInfo

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.phases.migration.gpu_resume import GpuRecord
    from cw_snapshot.coordinator.protocol.messages.records import ProcessIdentity
    from cw_snapshot.snapshot.network.translation.route_records import RouteChanges


class ConnectionsToReset(TypedDict):
    resets: list[list[Any]]
    """The addresses and ports of a source's connections that lead out of the job."""


@dataclass(frozen=True, slots=True)
class PreparedRecord:
    """All that is needed to commit or abort the migration of a paused tree, even after its worker has died.
    It is kept in promise.json.
    """

    operation: str
    job: str
    tree: int
    role: str
    parked: dict[str, Any]
    """`asdict` of the `PausedTree`; read it with `PausedTree.from_json`."""
    routes: RouteChanges | ConnectionsToReset
    decider: dict[str, str]
    worker: ProcessIdentity
    due: float
    """The time (CLOCK_MONOTONIC) at which the migration's pause reaches `--max-pause`."""
    gpu: GpuRecord | None = None
    container: ContainerMigrationInfo = field(default_factory=ContainerMigrationInfo)
