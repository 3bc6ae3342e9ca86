"""Puts the agents' caches in front of the store for a take or restore that runs in this process, as an
agent's worker does for a job on several nodes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial

from cw_snapshot.coordinator.config.open_repository import repository_url
from cw_snapshot.coordinator.dataplane.cache.agent_cache import AgentCache
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.repository import CachedRepository
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.protocol.node_requests import NodeRequest, NodeRestoreRequest, NodeTakeRequest
from cw_snapshot.storage.catalog.repository import Repository


def through_caches(
    context: OperationContext, agent_cache: AgentCache, request: NodeRequest, repository: Repository
) -> OperationContext:
    """Return a context whose repository goes through the caches, or `context` if the request uses none.

    A take writes to a cache entry, from which a `WriteBehindBackend` uploads later. `request.shelf` is that
    entry's name, or empty for no cache. A restore reads from the nearest cache that has the data.
    """
    settings = context.settings
    config = repository.config
    key = repository.opened_by
    if isinstance(request, NodeTakeRequest) and request.shelf:
        entry = agent_cache.cache.entry(request.job, request.shelf)
        # `functools.cache` makes the backend on first use, and then returns the same one.
        write_behind = cache(
            lambda: WriteBehindBackend(
                repository_url(settings), entry, *request_limits(settings), is_save=request.stop
            )
        )
        return replace(
            context, repository=lambda: Repository(write_behind(), config, key), behind=write_behind
        )
    # Prefetched packs, and those of older takes, help also with a snapshot that no cache has pinned.
    may_have_packs = isinstance(repository, CachedRepository) or agent_cache.cache.entries(request.job)
    if isinstance(request, NodeRestoreRequest) and may_have_packs:
        agent_cache.cache.end_prefetches(request.job)
        locations = CacheLocations(request.job, peers={}, objects={})
        if isinstance(repository, CachedRepository):
            locations = repository.cache_locations(request.snapshot, request.manifest)
        open_caches = partial(
            NearestFirstBackend, repository_url(settings), locations, agent_cache.node, agent_cache.cache
        )
        nearest_first = open_caches()
        return replace(
            context,
            repository=partial(Repository, nearest_first, config, key),
            open_caches=open_caches,
            source_bytes=nearest_first.source_bytes,
        )
    return context
