"""Record the new incarnation that a restore on nodes begins.

Invariant: the job's record names every node on which a tree may run. So it is written before the new trees
exist, and rolled back only if none of them can be left.

A recovery must also be able to prove the death of any recorded incarnation that is to have a lease. Until the
lease exists, the record says `awaits_lease`, which means that no tree has run. If the restore fails, the
lease is withdrawn only after the record has been rolled back.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.jobs import nodes_that_may_run
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import allocation_end, with_allocation_labels
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.node.lease_guard_start import ContainerLeaseError
from cw_snapshot.coordinator.operations.containers import container_fields
from cw_snapshot.coordinator.operations.executor import RestorePlacement
from cw_snapshot.coordinator.operations.failures import RestoreInDoubtError
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol.messages.summary import job_of, summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, first_start_of
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, HoldLostError
from cw_snapshot.storage.format.commit import Commit


def may_run_on(
    jobs: ClusterJobStore, commit: Commit, old_record: ClusterJob | None, cluster: Collection[str]
) -> list[str]:
    """Return the nodes on which an earlier incarnation of the job may still run, which a restore must check
    first. They come from the job's record, and from the snapshot if that record is missing or may be out of
    date.

    :param cluster: the names of the nodes in the cluster file.
    """
    nodes = nodes_that_may_run(jobs, old_record)
    if not _record_supersedes_snapshot(jobs, old_record, commit):
        snapshot_record = ClusterJob.of_commit(commit)
        # A requeued job has another allocation, and maybe another cluster file.
        nodes += [node for node in (snapshot_record.nodes if snapshot_record else ()) if node in cluster]
    return nodes


def _record_supersedes_snapshot(jobs: ClusterJobStore, record: ClusterJob | None, commit: Commit) -> bool:
    """Return whether the job's record is known to be at least as recent as the snapshot's list of nodes."""
    if not record:
        return False
    if record.incarnation > commit.incarnation:
        return True
    # Every machine writes to a shared store. A local record misses what other machines have done.
    if jobs.shared and record.incarnation == commit.incarnation:
        return True
    return _has_migrated(record, commit)


def new_record(
    request: RestoreRequest, commit: Commit, placed: RestorePlacement, lease: timedelta
) -> ClusterJob:
    """Return the record of the incarnation that this restore begins."""
    assert placed.placement is not None
    job_fields = job_of(summary_of(commit))
    snapshot_record = ClusterJob.of_commit(commit)
    record = ClusterJob(
        id=commit.job,
        incarnation=placed.incarnation,
        nodes=list(placed.nodes),
        command=job_fields.get("command", []),
        started=now_text(),
        user=job_fields.get("user", ""),
        labels=with_allocation_labels(job_fields.get("labels", {}), os.environ),
        restored_from=commit.snapshot,
        first_started=first_start_of(job_fields),
        first_nodes=snapshot_record.start_nodes if snapshot_record else [],
        former_addresses=placed.placement.former,
        first_addresses=placed.placement.first_addresses,
        redirects=placed.placement.redirects,
        ends=allocation_end(os.environ),
        owner=job_fields.get("owner", ""),
        lease=lease.total_seconds(),
        kind="containers" if request.into else "processes",
        should_run=True,
        awaits_lease=bool(lease),
    )
    if request.replaces:
        # A recovery or restart continues in the old incarnation's allocation, whatever this command's
        # environment says.
        record = replace(record, labels=request.replaces.labels, ends=request.replaces.ends)
    if placed.gpu:
        record = replace(record, labels=choice.as_gpu_job(record.labels))
    if request.into:
        record = replace(record, **container_fields(request.into[0], record.labels, placed.placement))
    return record


@contextmanager
def provisional_record(
    jobs: ClusterJobStore,
    record: ClusterJob,
    old_record: ClusterJob | None,
    after_rollback: Sequence[Callable[[], None]] = (),
    *,
    due: bool,
) -> Iterator[None]:
    """Save the record of the job's new incarnation before the restore in the `with` block. Put the old record
    back if the restore fails and leaves no tree running.

    :param old_record: the job's record before this restore.
    :param after_rollback: functions to call once the old record is back. Not called if the new one stays.
    :param due: the restore is part of a recovery or a restart. If it then fails with trees possibly left,
        their nodes are recorded, so that a later `recover` can finish it.
    """
    jobs.save(record)
    try:
        yield
    except RestoreInDoubtError as error:
        if due:
            # If those nodes returned with their trees, the trees that we killed would seem to have ended by
            # themselves. `leaving` says that they have not.
            with dropping(OSError, ClusterStoreUnreachableError, HoldLostError):
                jobs.update(record, leaving=error.nodes)
        raise
    except BaseException:
        if jobs.roll_back(record.id, old_record):
            for undo in after_rollback:
                undo()
        raise


def lease_term(request: RestoreRequest, commit: Commit, old_record: ClusterJob | None) -> timedelta:
    """Return how long the restored job's lease lasts without a renewal; zero for no lease.

    The request's term comes first. Without one, root's restore outside containers keeps the job's last term.
    """
    # The placeholder is the process that waits in a container. A cw-standby has a descriptor that connects it
    # to the job (`tether`), and any other has -1. Without containers, this is true.
    behind_standbys = all(target.placeholder.tether >= 0 for target in request.into)
    if request.lease and not behind_standbys:
        raise ContainerLeaseError(job=commit.job)
    if request.into or request.lease is not None:
        return request.lease or timedelta()
    if caller_context.ordinary_uid() is not None:  # witnesses answer only root
        return timedelta()
    is_current = old_record and old_record.incarnation >= commit.incarnation
    newest_record = old_record if is_current else ClusterJob.of_commit(commit)
    return timedelta(seconds=newest_record.lease if newest_record else 0)


def _has_migrated(old_record: ClusterJob, commit: Commit) -> bool:
    """Return whether the job has migrated away from some of the snapshot's nodes since the take, in the same
    incarnation. Those nodes may be switched off.
    """
    snapshot_record = ClusterJob.of_commit(commit)
    return (
        snapshot_record is not None
        and old_record.started == snapshot_record.started
        and old_record.nodes != snapshot_record.nodes
    )
