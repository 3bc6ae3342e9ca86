"""What the user asks of a take or a restore, wherever the job runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.format.commit import SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
    from cw_snapshot.coordinator.records.jobs.standbys import TargetContainer
    from cw_snapshot.snapshot.memory.shadows.journal import InjectedShadowFault


@dataclass(frozen=True, slots=True)
class TakeRequest:
    """The options of `cw-snapshot take`."""

    job: str
    pid: int = 0
    """Root of a tree that we did not start; 0 for a job."""
    stop: bool = False
    name: str | None = None
    force: bool = False
    collapse: bool = False
    """First collapse the job's small pages into huge pages."""
    gpu: bool = False
    """It may use GPUs."""
    fault: InjectedShadowFault | None = None
    """Test switch."""
    restart: bool = False
    """It is stopped only to be restored at once, so a recovery may bring it back."""

    def node_request(self, tree: int = 0, *, plan_only: bool = False) -> NodeTakeRequest:
        """One tree's share."""
        return NodeTakeRequest(
            self.job, tree, self.pid, self.stop, self.force, self.gpu, plan_only, self.collapse, self.fault
        )


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The options of `cw-snapshot restore`."""

    snapshot: SnapshotRef
    files: FilePolicy = FilePolicy.REFUSE
    redirect_to: Path | None = None
    assume_dead: Sequence[str] = ()
    into: Sequence[TargetContainer] = ()
    """The new container of each tree."""
    lease: timedelta | None = None
    """The term of its lease; zero for none, None for the one that the job had."""
    replaces: ClusterJob | None = None
    """The incarnation whose allocation it continues. The site then has one node for each tree, and nodes in
    `assume_dead` are not asked at all."""
    findings: Sequence[Finding] = ()
    """As in `StartRequest`."""

    @property
    def is_placed(self) -> bool:
        """Whether the site's nodes are those of the trees, rather than nodes to choose from."""
        return bool(self.into or self.replaces)
