"""What the nodes report about a job's trees, and how that compares with the job's record. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
    from cw_snapshot.storage.format.commit import Commit


@dataclass(frozen=True, slots=True)
class TreeRecord:
    """What a node's agent reports about one tree of a job that runs or ran there."""

    node: str
    tree: int
    incarnation: int
    state: str
    """The tree's state: `running`, `ended` (with an exit status), or `lost` (gone without record, as after a
    reboot).
    """
    exit_code: int | None = None
    started: str = ""
    restored_from: str = ""
    quiet_for: float | None = None
    """Seconds since the tree last wrote to its log."""
    owner: str = ""
    """This field and the next ones are known only behind a cw-standby; see `topics.ContainerTreeJson`."""
    standby: str = ""
    trees: int = 0
    order: RollbackOrder | None = None
    own_incarnation: int = 0
    slurm_job: str = ""

    @property
    def runs(self) -> bool:
        return self.state == "running"

    @property
    def has_container(self) -> bool:
        return self.runs or bool(self.standby)

    @property
    def identity(self) -> tuple[str, int, int, str]:
        return self.node, self.tree, self.incarnation, self.started


def _in_place(record: TreeRecord, job: ClusterJob) -> bool:
    """Return whether the job's record has this tree on this node. The job may have no tree of that number."""
    return job.nodes[record.tree : record.tree + 1] == [record.node]


def current_trees(job: ClusterJob, seen: Sequence[TreeRecord]) -> list[TreeRecord]:
    """Return those of the nodes' tree records that belong to the job as it is now: they are on the node that
    the job's record names for that tree, and not of an earlier incarnation.
    """
    return [record for record in seen if _in_place(record, job) and record.incarnation >= job.incarnation]


def _restored_since(record: TreeRecord, job: ClusterJob) -> bool:
    return (
        bool(record.restored_from) and record.incarnation > job.incarnation and record.started >= job.started
    )


def is_outdated(job: ClusterJob, seen: Sequence[TreeRecord]) -> bool:
    """Return whether this machine's record of a job is out of date: the trees that the nodes report (`seen`)
    show that a command on another machine has since migrated, restored or restarted it.
    """
    for record in seen:
        runs_elsewhere = record.runs and not _in_place(record, job)
        if runs_elsewhere and not _is_stale(record, job):
            return True
        if _restored_since(record, job):
            return True
    return False


def _is_stale(record: TreeRecord, job: ClusterJob) -> bool:
    return record.runs and record.incarnation < job.incarnation and record.started < job.started


def stale_trees(job: ClusterJob, seen: Sequence[TreeRecord]) -> list[TreeRecord]:
    """Return the trees of earlier incarnations that still run, on nodes that were wrongly assumed dead."""
    return [record for record in seen if _is_stale(record, job)]


def reconstruct_job(newest: Commit, seen: Sequence[TreeRecord]) -> ClusterJob:
    """Rebuild a job's record from its newest snapshot and the nodes' records.

    A tree that no node reports keeps the node that it had in the snapshot.
    """
    recorded = ClusterJob.of_commit(newest)
    assert recorded is not None
    job = recorded
    taken_at = newest.created.isoformat(timespec="seconds")
    later = []
    for record in seen:
        was_started_anew = not record.restored_from and record.started > taken_at
        if _restored_since(record, job) or was_started_anew:
            later.append(record)
    last = max(later, key=lambda record: (record.started, record.incarnation), default=None)
    if last:
        job = replace(
            job, incarnation=last.incarnation, started=last.started, restored_from=last.restored_from
        )

    # A migration leaves a record on its source, so the most recently active one counts.
    ranked = sorted(seen, key=lambda record: (record.runs, -(record.quiet_for or 0)))
    # An earlier run under this id has left records too, with any number if another machine started it.
    of_this_run = [record for record in ranked if record.runs or record.started >= recorded.started]
    node_by_tree = {
        record.tree: record.node for record in of_this_run if record.incarnation >= job.incarnation
    }
    return replace(
        job, nodes=[node_by_tree.get(tree, node) for tree, node in enumerate(job.nodes)], leaving=[]
    )
