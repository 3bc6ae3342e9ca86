"""Decides which of several records of one job the nodes confirm. Pure.

A state directory and the cluster's store may each have a record of a job, and either may be out of date. The
parameter `trees` is what the nodes report of the job's trees, running or not. Each has its number in the job
as `tree`, and a record expects tree N on `job.nodes[N]`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, is_outdated, stale_trees
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, OpenMigration


@dataclass(frozen=True, slots=True)
class RecordedJob:
    """A job's record, with the record of its unfinished (open) migration, if it has one."""

    job: ClusterJob
    migration: OpenMigration | None = None


def is_contradicted(record: RecordedJob, trees: Sequence[TreeRecord]) -> bool:
    """Return whether the nodes' trees show that the job was migrated, restored or started since the record
    was written. With an open migration, the record may fit either side of it.
    """
    job = record.job
    if record.migration:
        # Ignore the trees on the migration's targets: the record expects that they may be there.
        nodes_after = record.migration.job_after.nodes
        targets = {(index, node) for index, node in enumerate(nodes_after) if node != job.nodes[index]}
        trees = [tree for tree in trees if (tree.tree, tree.node) not in targets]

    # A stale tree is left over from an earlier incarnation, on a node that was wrongly assumed dead. It does
    # not speak against the record. Any other running tree of another incarnation does.
    stale = stale_trees(job, trees)
    of_other_incarnations = [tree for tree in trees if tree.runs and tree.incarnation != job.incarnation]
    if any(tree not in stale for tree in of_other_incarnations):
        return True
    return is_outdated(job, trees)


def best_record(
    records: Sequence[RecordedJob], trees: Sequence[TreeRecord], awake: Collection[str]
) -> RecordedJob | None:
    """Return the record that describes the job now, or None if the nodes contradict all. Of equally good
    ones it is the first.

    :param awake: the nodes that have answered.
    """
    running_places = {(tree.tree, tree.node) for tree in trees if tree.runs}

    def preference(record: RecordedJob) -> tuple[str, int, int, bool, bool, int]:
        """Prefer the later run, then fewer missing trees, then a record that knows of later events."""
        job = record.job
        # A record from before a migration expects a tree on the node that it has left. That node's answer
        # shows this, even if the migration's target is silent now.
        missing_trees = sum(
            node in awake and (index, node) not in running_places for index, node in enumerate(job.nodes)
        )
        fit = -missing_trees if running_places else 0
        return job.started, job.incarnation, fit, job.stopped, job.stop_asked, len(job.redirects)

    candidates = (record for record in records if not is_contradicted(record, trees))
    return max(candidates, key=preference, default=None)


def relocated(job: ClusterJob, trees: Sequence[TreeRecord]) -> RecordedJob:
    """Return a record with the nodes on which the trees of its incarnation run now."""
    current_nodes = {
        tree.tree: tree.node for tree in trees if tree.runs and tree.incarnation == job.incarnation
    }
    return RecordedJob(
        replace(job, nodes=[current_nodes.get(index, node) for index, node in enumerate(job.nodes)])
    )
