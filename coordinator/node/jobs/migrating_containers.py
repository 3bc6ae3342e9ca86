"""Tell a migration's coordinator about the container in which a tree of this node runs."""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.jobs.containers import container_of, target_of
from cw_snapshot.coordinator.protocol.messages.containers import ContainerAnswer, ContainerQuestion
from cw_snapshot.coordinator.records.directory import read_typed
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.cluster_record import document_of
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, tree_store
from cw_snapshot.snapshot.containers.placeholder import Placeholder

MIGRATED_RECORD = "migrated.json"
"""The name of the file, beside the exit status, in which a job of one container keeps the redirections of its
migrations. Such a job has no record in the cluster's store.
"""


def answer(node: str, settings: Settings, question: ContainerQuestion) -> ContainerAnswer:
    """Answer the coordinator's question `container`.

    The question's `tree` is None for a job of one container. The answer says whether the tree runs behind a
    `standby`. If so, it has the container's `interfaces` (None if it uses the node's network), and from the
    job's first tree also the record of the whole `job`.
    :raises JobNotFoundError, JobNotRunningError: the tree does not run here.
    """
    name = question["job"]
    tree = question["tree"]
    state_dir = settings.state_dir
    store = JobStore(state_dir) if tree is None else tree_store(state_dir, tree)
    record = store.running(name)
    if not record.standby:
        return {"standby": False, "interfaces": None, "job": None}
    root = record.root_pid
    job: ClusterJob | None = None
    if tree is None:
        job = _single_container_job(record, node)
    elif tree == 0:  # only the first tree's node reports the record of the whole job
        job = ClusterJobStore(state_dir).find(name)
    interfaces = target_of(container_of(root), Placeholder(root, 0)).interfaces
    return {"standby": True, "interfaces": interfaces, "job": document_of(job) if job else None}


def _single_container_job(record: JobRecord, node: str) -> ClusterJob:
    return read_typed(Path(record.status).with_name(MIGRATED_RECORD), ClusterJob) or ClusterJob(
        record.id,
        record.incarnation,
        [node],
        record.command,
        record.started,
        labels=record.labels,
        restored_from=record.restored_from,
        former_addresses=record.former_addresses,
        first_addresses=record.first_addresses,
        owner=record.owner,
    )
