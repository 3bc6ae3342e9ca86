"""Record the new incarnation that a restore on nodes begins.

Invariant: the job's record names every node on which a tree may run. So it is written before the new trees
exist, and rolled back only if none of them can be left.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.jobs import nodes_that_may_run
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import allocation_end, with_allocation_labels
from cw_snapshot.coordinator.node.lease_guard_start import ContainerLeaseError
from cw_snapshot.coordinator.operations.containers import container_fields
from cw_snapshot.coordinator.operations.executor import RestorePlacement
from cw_snapshot.coordinator.operations.failures import RestoreInDoubtError
from cw_snapshot.coordinator.operations.remembered_addresses import first_nodes_of
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol.messages.records import JobFields
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, first_start_of
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, HoldLostError
from cw_snapshot.storage.format.commit import Commit


def may_run_on(
    jobs: ClusterJobStore, commit: Commit, known: ClusterJob | None, cluster: Collection[str]
) -> list[str]:
    """Return the nodes on which an earlier incarnation of the job may still run, which a restore must check
    first. They come from the job's record, and from the snapshot if that record is missing or may be out of
    date.
    """
    nodes = nodes_that_may_run(jobs, known)
    is_stored = known and jobs.shared and known.incarnation >= commit.incarnation
    if not known or not (is_stored or known.incarnation > commit.incarnation or _has_migrated(known, commit)):
        taken = (summary_of(commit).get("cluster_job") or {}).get("nodes", [])
        # A requeued job has another allocation, and maybe another cluster file.
        nodes += [node for node in taken if node in cluster]
    return nodes


def new_record(
    request: RestoreRequest, commit: Commit, placed: RestorePlacement, lease: timedelta
) -> ClusterJob:
    """Return the record of the incarnation that this restore begins."""
    assert placed.placement is not None
    summary = summary_of(commit)
    before: JobFields = summary.get("cluster_job") or summary.get("job") or {}
    record = ClusterJob(
        id=commit.job,
        incarnation=placed.incarnation,
        nodes=list(placed.nodes),
        command=before.get("command", []),
        started=now_text(),
        user=before.get("user", ""),
        labels=with_allocation_labels(before.get("labels", {}), os.environ),
        restored_from=commit.snapshot,
        first_started=first_start_of(before),
        first_nodes=first_nodes_of(summary.get("cluster_job") or {}),
        former_addresses=placed.placement.former,
        redirects=placed.placement.redirects,
        ends=allocation_end(os.environ),
        owner=before.get("owner", ""),
        lease=lease.total_seconds(),
    )
    if request.replaces:
        record = replace(record, labels=request.replaces.labels, ends=request.replaces.ends)
    if request.into:
        record = replace(record, **container_fields(request.into[0], record.labels, placed.placement))
    return record


@contextmanager
def provisional_record(
    jobs: ClusterJobStore, record: ClusterJob, known: ClusterJob | None, *, due: bool
) -> Iterator[None]:
    """Save the record of the job's new incarnation before the restore in the `with` block. Put the old record
    back if the restore fails and leaves no tree running.

    :param known: the job's record before this restore.
    :param due: the restore is part of a recovery or a restart. If it then fails with trees possibly left,
        their nodes are recorded, so that a later `recover` can finish it.
    """
    jobs.save(record)
    try:
        yield
    except RestoreInDoubtError as error:
        if due:  # should those nodes return with their trees, the others' end would look like the job's own
            with dropping(OSError, ClusterStoreUnreachableError, HoldLostError):
                jobs.update(record, leaving=error.nodes)
        raise
    except BaseException:
        jobs.roll_back(record.id, known)
        raise


def lease_term(request: RestoreRequest, commit: Commit, known: ClusterJob | None) -> timedelta:
    """Return how long the restored job's lease lasts without a renewal; zero for no lease."""
    behind_standbys = all(target.placeholder.tether >= 0 for target in request.into)
    if request.lease and not behind_standbys:
        raise ContainerLeaseError(job=commit.job)
    if request.into or request.lease is not None:
        return request.lease or timedelta()
    if caller_context.ordinary_uid() is not None:  # witnesses answer only root
        return timedelta()
    taken = summary_of(commit).get("cluster_job") or {}
    is_current = known and known.incarnation >= commit.incarnation
    return timedelta(seconds=known.lease if known and is_current else taken.get("lease", 0))


def _has_migrated(known: ClusterJob, commit: Commit) -> bool:
    """Return whether the job has migrated away from some of the snapshot's nodes since the take, in the same
    incarnation. Those nodes may be switched off.
    """
    taken = summary_of(commit).get("cluster_job") or {}
    started: str | None = taken.get("started")
    nodes: list[str] | None = taken.get("nodes")
    return known.started == started and known.nodes != nodes
