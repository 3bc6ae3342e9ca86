"""Report a job's trees and standbys in this node's containers, and mark trees for a rollback.

In a *rollback*, a container stays alive while its tree is killed and restored from a snapshot. That needs a
standby with `--stay`. The mark, or *order*, is a file which says that the tree is killed for this purpose.
See "Rollbacks" in docs/internals/standby.md; `ContainerTreesAnswer` explains the reported fields.
"""

from __future__ import annotations

from dataclasses import asdict

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.protocol.messages.surveys import WakeQuestion
from cw_snapshot.coordinator.protocol.messages.topics import (
    ContainerTreeJson,
    ContainerTreesAnswer,
    JobQuestion,
    NoAnswer,
    RollbackQuestion,
)
from cw_snapshot.coordinator.records.jobs.local import JobView, tree_store, tree_stores
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.rollback_marks import (
    has_left,
    is_job_stopped,
    order_rollback,
    rollback_order,
)
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry, job_incarnation


def describe(_node: str, settings: Settings, question: JobQuestion) -> ContainerTreesAnswer:
    """Answer the question `containers`. A tree that has migrated away is left out: its end here says nothing
    about the job.
    """
    job = question["job"]
    stores = tree_stores(settings.state_dir)
    registry = StandbyRegistry(settings.state_dir)
    views = {tree: store.find(job) for tree, store in stores.items() if store.knows(job)}
    return {
        "trees": [
            _tree(tree, view, registry)
            for tree, view in views.items()
            if view.record.standby and not has_left(view.record)
        ],
        "waiting": [
            asdict(standby) for standby in registry.waiting(job) if registry.stays_with(standby.target.key)
        ],
        "migrating": any((store.folder(job) / PREPARED_FILE).exists() for store in stores.values()),
        "unused": max((store.free_incarnation(job, 0) for store in stores.values()), default=0),
        "rescuing": registry.is_rescuing(job),
        "stopped": [tree for tree, view in views.items() if is_job_stopped(view.record)],
        "gpu_abilities": {
            str(tree): choice.checked_abilities(view.record.labels) for tree, view in views.items()
        },
    }


def _tree(tree: int, view: JobView, registry: StandbyRegistry) -> ContainerTreeJson:
    record = view.record
    # The job's number of trees, as its standby knows it; 0 if that standby is dead or lacks `--stay`.
    tree_count = registry.stays_with(view.record.standby)
    return {
        "tree": tree,
        "incarnation": job_incarnation(record),
        "own_incarnation": record.incarnation,
        "state": "running" if view.runs else view.state.value,
        "exit_code": view.exit_code,
        "restored_from": record.restored_from,
        "owner": record.owner,
        "standby": record.standby if tree_count else "",
        "trees": tree_count,
        "order": rollback_order(record),
        "slurm_job": record.labels.get(JOB_LABEL, ""),
    }


def wake(_node: str, settings: Settings, question: WakeQuestion) -> NoAnswer:
    """Answer the question `wake`."""
    StandbyRegistry(settings.state_dir).wake(question["standby"])
    return {}


def mark(_node: str, settings: Settings, question: RollbackQuestion) -> NoAnswer:
    """Answer the question `roll-back`. Other incarnations than those named are left alone."""
    for tree, incarnation in question["incarnations"]:
        record = tree_store(settings.state_dir, int(tree)).find(question["job"]).record
        if record.incarnation == incarnation:
            order_rollback(record, question["order"])
    return {}
