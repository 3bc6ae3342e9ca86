"""What a restore on nodes does with the job's record: one incarnation follows another.

Invariant: the record names every node on which a tree may run. So it is written before the new trees exist,
and taken back only if none of them can be left.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from datetime import timedelta

from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.node.lease_guard_start import ContainerLeaseError
from cw_snapshot.coordinator.operations.containers import record_in
from cw_snapshot.coordinator.operations.executor import RestorePlacement
from cw_snapshot.coordinator.operations.failures import RestoreInDoubtError
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, first_start_of
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.slurm_allocation import allocation_end, with_allocation_labels
from cw_snapshot.storage.format.commit import Commit


def may_run_on(
    jobs: ClusterJobStore, commit: Commit, known: ClusterJob | None, cluster: Collection[str]
) -> list[str]:
    """The nodes that may have an earlier incarnation. Of a job that another machine started, only the
    snapshot tells."""
    nodes = list(known.may_run_on) if known else []
    if (move := jobs.open_migration(commit.job)) and not move.verdict:
        nodes += move.nodes
    if known is None or (known.incarnation <= commit.incarnation and not _has_migrated(known, commit)):
        taken = (commit.summary.get("cluster_job") or {}).get("nodes", [])
        # A requeued job has another allocation, and maybe another cluster file.
        nodes += [node for node in taken if node in cluster]
    return nodes


def new_record(
    request: RestoreRequest, commit: Commit, landing: RestorePlacement, lease: timedelta
) -> ClusterJob:
    """The record of the incarnation that this restore begins."""
    assert landing.placement is not None
    before = commit.summary.get("cluster_job") or commit.summary.get("job") or {}
    record = ClusterJob(
        id=commit.job,
        incarnation=landing.incarnation,
        nodes=list(landing.nodes),
        command=before.get("command", []),
        started=now_text(),
        user=before.get("user", ""),
        labels=with_allocation_labels(before.get("labels", {}), os.environ),
        restored_from=commit.snapshot,
        first_started=first_start_of(before),
        former_addresses=landing.placement.former,
        redirects=landing.placement.redirects,
        ends=allocation_end(os.environ),
        owner=before.get("owner", ""),
        lease=lease.total_seconds(),
    )
    if request.replaces:
        record = replace(record, labels=request.replaces.labels, ends=request.replaces.ends)
    if request.into:
        record = ClusterJob(**record_in(request.into[0], asdict(record), landing.placement))
    return record


@contextmanager
def provisional_record(
    jobs: ClusterJobStore, record: ClusterJob, known: ClusterJob | None, *, due: bool
) -> Iterator[None]:
    """Keep the new record, unless the restore fails and leaves nothing.

    :param known: the record before.
    :param due: this is a recovery or a restart, which a later `recover` must finish.
    """
    jobs.save(record)
    try:
        yield
    except RestoreInDoubtError as error:
        if due:  # should those nodes return with their trees, the others' end would look like the job's own
            with suppress(OSError):
                jobs.update(record, leaving=error.nodes)
        raise
    except BaseException:
        jobs.roll_back(record.id, known)
        raise


def lease_term(request: RestoreRequest, commit: Commit, known: ClusterJob | None) -> timedelta:
    """The term of the restored job's lease; zero for none."""
    if request.into and request.lease:
        raise ContainerLeaseError(job=commit.job)
    if request.into or request.lease is not None:
        return request.lease or timedelta()
    if caller_context.ordinary_uid() is not None:  # witnesses answer only root
        return timedelta()
    taken = commit.summary.get("cluster_job") or {}
    is_current = known and known.incarnation >= commit.incarnation
    return timedelta(seconds=known.lease if known and is_current else taken.get("lease", 0))


def _has_migrated(known: ClusterJob, commit: Commit) -> bool:
    """Whether the snapshot's incarnation has left some of its nodes since. Those may be switched off."""
    taken = commit.summary.get("cluster_job") or {}
    return known.started == taken.get("started") and known.nodes != taken.get("nodes")
