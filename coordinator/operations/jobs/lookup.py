"""Choose the handle of a job: local, or on a cluster."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.operations.jobs.handle import JobEnvironment, JobHandle
from cw_snapshot.coordinator.operations.jobs.local import LocalJobHandle


def job_on(job: str, nodes: Sequence[str] | None, environment: JobEnvironment) -> JobHandle:
    """Return the handle for starting or restoring a job on `nodes`, or on this machine for None."""
    if nodes is None:
        return LocalJobHandle(job, environment)
    from cw_snapshot.coordinator.operations.jobs.cluster import ClusterJobHandle  # gRPC is slow to import

    return ClusterJobHandle(job, environment, nodes)


def find_job(job: str, environment: JobEnvironment) -> JobHandle:
    """Return the `JobHandle` of the job that was last started under this id. An unknown id is treated as a
    job of this machine.
    """
    cluster_job = environment.store.on_nodes(job)
    return job_on(job, cluster_job.nodes if cluster_job else None, environment)


def find_job_to_stop(job: str, environment: JobEnvironment) -> JobHandle:
    """As :func:`find_job`, but root looks for an unknown id on the cluster: another machine may have
    started that job."""
    may_search = environment.settings.cluster is not None and caller_context.ordinary_uid() is None
    if may_search and not environment.store.knows(job):
        return job_on(job, (), environment)
    return find_job(job, environment)
