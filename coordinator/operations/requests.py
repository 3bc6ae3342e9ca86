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
    """The root pid of a tree that we did not start; 0 for a job that has a record."""
    stop: bool = False
    name: str | None = None
    force: bool = False
    collapse: bool = False
    """First collapse the job's small pages into huge pages."""
    gpu: bool = False
    """The job may use GPUs."""
    fault: InjectedShadowFault | None = None
    """A failure to inject, for tests."""
    restart: bool = False
    """The job is stopped only to be restored at once, so a recovery may bring it back."""

    def node_request(self, tree: int = 0, *, plan_only: bool = False) -> NodeTakeRequest:
        """Return the request for one tree's node."""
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
    """The term of the restored job's lease; zero for no lease, None for the term that the job had."""
    replaces: ClusterJob | None = None
    """For a recovery or restart: the incarnation whose allocation the job continues. The executor then has
    one node for each tree, and nodes in `assume_dead` are not asked at all.
    """
    findings: Sequence[Finding] = ()
    """What the command has found about the job as a whole. Its nodes add their own findings."""

    @property
    def is_placed(self) -> bool:
        """Whether the executor's nodes are already one for each tree, rather than nodes to choose from."""
        return bool(self.into or self.replaces)
