"""What the user asks of a take or a restore, wherever the job runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.operations.reports import TakeReport
    from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
    from cw_snapshot.coordinator.records.jobs.standbys import TargetContainer
    from cw_snapshot.snapshot.memory.shadows.journal import InjectedShadowFault
    from cw_snapshot.storage.catalog.repository import Repository


class SaveTarget(Enum):
    """Where a take with `stop` must have its snapshot before it lets the job go (P6). A take whose caches
    can't keep it uses the repository.
    """

    REPOSITORY = "repository"
    OWN_CACHES = "own-caches"
    """The caches of the job's nodes, which are known to outlive it."""
    OTHER_CACHES = "other-caches"
    """The caches of nodes outside the job."""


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
    """Whether to merge the job's small pages into huge pages before the take, which shortens the pause."""
    gpu: bool = False
    """The job may use GPUs."""
    fault: InjectedShadowFault | None = None
    """A failure to inject, for tests."""
    restart: bool = False
    """True if `take --stop` ends the job only to restore it at once. The job is then not recorded as stopped
    on purpose, so a recovery may still bring it back.
    """
    before_release: Callable[[TakeReport], None] | None = None
    """With `stop`: the job is not killed, but goes on once its snapshot is durable and this has returned."""
    has_deadline: bool = False
    """Whether a signal also interrupts the commit. A store that hangs must not keep the job paused."""
    save_target: SaveTarget = SaveTarget.REPOSITORY
    by_person: bool = False
    """Whether somebody has asked for this very snapshot, so that no policy may delete it. False for the takes
    of a schedule, a notice or a migration.
    """

    def node_request(self, tree: int = 0, *, plan_only: bool = False) -> NodeTakeRequest:
        """Return the request for one tree's node."""
        return NodeTakeRequest(
            self.job, tree, self.pid, self.stop, self.force, self.gpu, plan_only, self.collapse, self.fault
        )


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The options of `cw-snapshot restore`."""

    snapshot: SnapshotRef
    files: FilePolicy = FilePolicy.CHECK
    redirect_to: Path | None = None
    assume_dead: Sequence[str] = ()
    into: Sequence[TargetContainer] = ()
    """The container into which each tree is restored, in the order of the trees; empty for a restore outside
    containers.
    """
    lease: timedelta | None = None
    """How long the restored job's lease lasts without a renewal; zero for no lease, None for as long as the
    job's last one.
    """
    replaces: ClusterJob | None = None
    """For a recovery or restart: the record of the incarnation that the restored one replaces. The new one
    keeps its labels and scheduler time limit. If this is set, the caller has already chosen one node for each
    tree, and nodes in `assume_dead` are not contacted at all.
    """
    findings: Sequence[Finding] = ()
    """What `cw-snapshot restore` has found, for the job as a whole, that would make later takes fail. Each
    node adds the findings of its own checks.
    """
    within: str | None = None
    """The id of the recovery that this restore is a part of."""
    least_incarnation: int = 0
    """In a cluster, the new incarnation's number is not below this one."""
    ended_by: float | None = None
    """A time by which the job had ended, in seconds since 1970, if the caller knows one. Otherwise the job's
    record says, unless `replaces` is set.
    """
    queued_at: float = 0
    """A time by which the job's script had ended too, if that may outlast the job. What changes before then
    is not excused as its owner's edit.
    """
    restarted_at: float | None = None
    """When a scheduler first started the job's script or init containers again after that end; None if none
    has. What changes from then on is not excused as its owner's edit.
    """
    may_overlap: bool = False
    """Whether the job may have run on after `restarted_at`, as its survivors do beside a new container."""
    logs: Sequence[str] = ()
    """The files to which the scheduler writes the job's output, as for `harmless.is_listed`."""
    other_jobs: Mapping[str, JobFolders] = field(default_factory=dict)
    """The owner's other jobs that only the scheduler knows, by their ids."""
    keeps_checkpoints: bool = False
    """Whether the default of `files` leaves the job's later checkpoints where they are."""
    is_occupied: bool = False
    """For a dry run: the containers have processes that will be killed first. So whatever is in use counts
    as free, such as ports, locks and memory.
    """
    replaces_servers: bool = False
    """Whether the job's servers have run afresh since `restarted_at`, and so written its temporary files."""
    before_changes: Callable[[], None] | None = None
    """Called after all checks, before any file is changed. If it raises, the restore is aborted."""
    checkpoint_wins_after: float | None = None
    """If set, a whole checkpoint that the job has written after this time, and after the snapshot, refuses
    the restore, with the code of `OwnCheckpointIsNewerError`, before any file is changed.
    """
    commit: Commit | None = field(default=None, repr=False, compare=False)
    """The commit of `snapshot`, if the caller has just read it."""

    def read_commit(self, repository: Repository) -> Commit:
        """Return the commit of `snapshot`. The repository is asked only if the request has none."""
        return self.commit or repository.read_commit(self.snapshot)

    @property
    def is_placed(self) -> bool:
        """Whether the nodes given for this restore are already one for each tree, rather than nodes to choose
        from.
        """
        return bool(self.into or self.replaces)
