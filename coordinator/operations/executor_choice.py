"""Choose how a take or a restore runs: in this process or through the agents, and with or without GPUs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.operations.executor import Executor
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.errors import CwError


def executor_on(nodes: Sequence[str] | None, store: JobRecords, settings: Settings) -> Executor:
    """Return the object that runs takes and restores: through the agents of these nodes, or in this process
    if `nodes` is None.
    """
    if nodes is None:
        from cw_snapshot.coordinator.operations.local_executor import LocalExecutor  # imports numpy

        return LocalExecutor(store, settings)
    from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor  # gRPC is slow to import

    return ClusterExecutor(store, settings, nodes)


def executor_for(request: TakeRequest, store: JobRecords, settings: Settings) -> Executor:
    """Return the object that runs a take of this job: through the agents if the job runs on a cluster, or
    else in this process.

    :raises CwError: the job does not run, or an option of the take is not supported where it runs.
    """
    cluster_job = None if request.pid else store.on_nodes(request.job)
    executor = executor_on(cluster_job.nodes if cluster_job else None, store, settings)
    executor.check_take(request)
    return executor


def with_gpus_of_job(request: TakeRequest, store: JobRecords) -> TakeRequest:
    """Return the request with `gpu` set if the job's record, or the tree of its `pid`, shows GPUs."""
    return replace(request, gpu=request.gpu or _uses_gpus(request.job, request.pid, store))


def _uses_gpus(job: str, pid: int, store: JobRecords) -> bool:
    # Late, so that a restore's command starts sooner.
    from cw_snapshot.snapshot.gpu.cuda import CudaBackend
    from cw_snapshot.snapshot.kernel import tree
    from cw_snapshot.snapshot.kernel.process_info import gather

    with dropping(CwError):  # the take names what is wrong with the job
        if pid:
            # The take refuses pid 1 as no job, whatever runs below it.
            return pid > 1 and bool(CudaBackend.find(gather(tree.find(pid))))
        record = store.on_nodes(job) or store.find(job).record
        return choice.uses_gpus(record.labels)
    return False
