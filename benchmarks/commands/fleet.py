"""`ps` and `cluster status` on the hollow nodes of `benchmarks.fleet`, within its namespaces.
One node is off. It prints the costs as JSON.

python -m benchmarks.commands.fleet RUNNING_JOBS ENDED_JOBS
"""

from __future__ import annotations

import json
import sys

from benchmarks.commands.costs import OURS, cost_of
from benchmarks.fleet.cluster import FleetCluster
from benchmarks.fleet.steps import populate
from benchmarks.hollow.scenario import Scenario
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit


def main(running: int, ended: int) -> None:
    raise_descriptor_limit()
    cluster = FleetCluster(Scenario.current())
    populate(cluster, running, 1, ended)
    cluster.power_off(0)
    expected = {"ps": "running", "ps --all": "ended", "cluster status": f"of {running:,} running jobs"}
    count = cluster.store_requests
    print(json.dumps({name: cost_of([OURS, *name.split()], text, count) for name, text in expected.items()}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
