"""Finding the site of a take or a restore."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.operations.executor import Site
from cw_snapshot.coordinator.operations.local_executor import ThisMachine
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.settings import Settings


def site_on(nodes: Sequence[str] | None, store: JobRecords, settings: Settings) -> Site:
    """These nodes of the cluster, or this machine for None."""
    if nodes is None:
        return ThisMachine(store, settings)
    from cw_snapshot.coordinator.operations.cluster_executor import AgentSite  # gRPC is slow to import

    return AgentSite(store, settings, nodes)


def site_of(request: TakeRequest, store: JobRecords, settings: Settings) -> Site:
    """Where the job to be taken runs.

    :raises CwError: it does not run, or the request can't be served there.
    """
    known = None if request.pid else store.on_nodes(request.job)
    site = site_on(known.nodes if known else None, store, settings)
    site.check(request)
    return site
