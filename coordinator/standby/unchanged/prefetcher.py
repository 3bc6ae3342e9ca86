"""Has this node fetch the tree of a wrapped pod that is still starting (`arrivals.py`).

cw-prefetcher NODE ARRIVAL
"""

from __future__ import annotations

import json
import logging
import os
import sys
from dataclasses import replace

from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.recovery.resume.prefetch import PrefetchOrder, prefetch_while
from cw_snapshot.coordinator.standby.unchanged.arrivals import PodArrival, PodArrivals
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger("cw_snapshot.coordinator.standby.unchanged.prefetcher")
_MOST_THAT_ASK = 16
"""Each pod asks all caches for itself. So those of a larger run prefetch only from the repository (P12)."""


def prefetch(node: str, arrival: PodArrival, settings: Settings) -> None:
    """Return once the pod has its tree, starts from the top or is gone."""
    job = arrival.job
    records = JobRecords.of(settings)
    mark = PodArrivals(settings.state_dir).mark(arrival.namespace, arrival.pod)
    stores = (records, tree_store(settings.state_dir, arrival.rank))

    def is_wanted() -> bool:
        return mark.exists() and not any(store.knows(job) and store.find(job).runs for store in stores)

    def place(commit: Commit) -> dict[int, str]:
        return {arrival.rank: node} if arrival.rank < len(commit.nodes) else {}

    if records.cluster.is_restarting(job):  # the pod is a migration's destination
        return
    record = records.cluster.find(job)
    if not (record or settings.cache_size):  # a job of one pod reads no cache then
        return
    if record and len(record.nodes) > _MOST_THAT_ASK:
        settings = replace(settings, cache_size=0)
    order = PrefetchOrder(
        job, f"kubernetes:{arrival.namespace}", lambda _: False, place, arrival.memory_bytes
    )
    prefetch_while(is_wanted, order, settings)


if __name__ == "__main__":
    set_up_logging("prefetcher")
    new_pod = PodArrival(*json.loads(sys.argv[2]))
    try:
        prefetch(sys.argv[1], new_pod, load_settings(os.environ, {}))
    except CwError as failure:
        _log.info("%s: nothing is prefetched: %s", new_pod.job, failure.message)
