"""Limits on a tree's concurrent requests to the store, and on the memory of a restore.

Within these limits, `storage/request_window.py` adapts the number of requests to the link's speed.
"""

from __future__ import annotations

import os
import resource
from typing import NamedTuple

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.snapshot.kernel import cgroups

MOST_REQUESTS = 1024
"""One request to S3 carries 85 MB/s, so 590 fill 400 Gbit/s, and a window holds a third more."""
_PARTS = 4
"""Requests get a quarter of the descriptors, tasks and memory that the limits allow."""
_PREFETCH_MEMORY = 4 << 30
"""The most bytes of prefetched pages, unless `limit_memory` is set."""


class RequestLimits(NamedTuple):
    """The arguments of one process's `RequestWindow`."""

    most: int
    first: int
    """The number of requests at once to start with; 0 if the number is fixed at `most`."""


def request_limits(settings: Settings, processes: int = 1) -> RequestLimits:
    """Return the limits for each of the processes that divide a tree's requests. A number that the user has
    set in `uploads` holds whatever the link does.
    """
    usual = settings.upload_limit // processes
    if settings.uploads:
        return RequestLimits(usual, 0)

    # Each request needs a descriptor and a thread.
    allowed = []
    for kind in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        soft_limit, _ = resource.getrlimit(kind)
        if soft_limit != resource.RLIM_INFINITY:
            allowed.append(soft_limit)
    allowed += [group.limit - group.tasks for group in cgroups.pids_of([os.getpid()])]
    most = min([MOST_REQUESTS, *(count // _PARTS for count in allowed)])
    return RequestLimits(max(usual, most // processes), usual)


class RestoreMemoryBudget(NamedTuple):
    """The most bytes that a restore holds besides the tree."""

    prefetch: int
    """For pages that are decoded before their processes exist."""
    downloads: int
    """For page workers and the buffers of reads. The link decides how much of it is used."""


def restore_memory(settings: Settings, headroom: int, tree: int) -> RestoreMemoryBudget:
    """Return a restore's budgets, each at most a quarter of the free memory.

    :param headroom: the bytes that are free in the machine and in our cgroups.
    :param tree: the bytes that the restored tree will take from those.
    """
    prefetch = min(headroom // _PARTS, settings.limit_memory or _PREFETCH_MEMORY)
    if settings.limit_memory:
        return RestoreMemoryBudget(prefetch, prefetch)
    return RestoreMemoryBudget(prefetch, max(prefetch, (headroom - tree) // _PARTS))
