"""Finding the site of a take or a restore."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.operations.executor import Executor
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.settings import Settings


def executor_on(nodes: Sequence[str] | None, store: JobRecords, settings: Settings) -> Executor:
    """These nodes of the cluster, or this machine for None."""
    if nodes is None:
        return LocalExecutor(store, settings)
    from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor  # gRPC is slow to import

    return ClusterExecutor(store, settings, nodes)


def executor_for(request: TakeRequest, store: JobRecords, settings: Settings) -> Executor:
    """Where the job to be taken runs.

    :raises CwError: it does not run, or the request can't be served there.
    """
    known = None if request.pid else store.on_nodes(request.job)
    site = executor_on(known.nodes if known else None, store, settings)
    site.check_take(request)
    return site
