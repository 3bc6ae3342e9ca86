"""The first process in the namespaces of `run.py`: it prints a `StepCost` for each step of a scenario."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

from benchmarks.hollow import meters
from benchmarks.hollow.cluster import HollowCluster, StepFailedError
from benchmarks.hollow.costs import StepCost, by_role, cpu_between
from benchmarks.hollow.jobs import KINDS
from benchmarks.hollow.meters import Reading
from benchmarks.hollow.nodes.host import NodeHost
from benchmarks.hollow.nodes.node import PAUSED, RESUMED
from benchmarks.hollow.scenario import Scenario
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit

_SAMPLE_SECONDS = 0.05


def _sampled(step: Callable[[], None]) -> tuple[dict[str, Reading], str]:
    """Run a step. Return the highest readings of each meter, and why the step has failed, or ""."""
    peaks: dict[str, Reading] = {}
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(step)
        is_done = False
        while not is_done:
            is_done = bool(wait([outcome], _SAMPLE_SECONDS).done)
            for meter, reading in meters.read_all().items():
                peaks[meter] = Reading(*map(max, reading, peaks.get(meter, reading)))
    try:
        outcome.result()
    except StepFailedError as error:
        return peaks, str(error)
    return peaks, ""


def _measure(cluster: HollowCluster, step: Callable[[], None]) -> StepCost:
    meters.forget_ended()
    begun = time.monotonic()
    before = meters.read_all()
    peaks, failure = _sampled(step)
    seconds = time.monotonic() - begun
    reports = cluster.on_hosts(NodeHost.report)
    marks = sorted((at, event, readings) for host in reports for event, (at, readings) in host.marks.items())
    events = {}
    for _, event, readings in marks:
        if event == RESUMED or event not in events:
            events[event] = readings

    def highest(field: str) -> dict[str, int]:
        values = {meter: getattr(peak, field) for meter, peak in peaks.items()}
        return {role: max(of_role) for role, of_role in by_role(values).items()}

    return StepCost(
        step=step.__name__,
        failure=failure,
        cpu_seconds=cpu_between(before, peaks),
        cpu_in_pause=cpu_between(events[PAUSED], events[RESUMED]) if RESUMED in events else {},
        cpu_until={event: cpu_between(before, readings) for event, readings in events.items()},
        peak_bytes=highest("peak_bytes"),
        threads=highest("threads"),
        traffic=[counts for host in reports for counts in host.traffic.values()],
        faults=sum((host.faults for host in reports), Counter()),
        seconds=seconds,
        cpu_of_nodes=sum(host.cpu_seconds for host in reports),
    )


def main() -> None:
    if os.getpid() != 1:
        sys.exit(
            "this program changes mounts and routes; run `python -m benchmarks.hollow`, which isolates it"
        )
    scenario = Scenario.current()
    raise_descriptor_limit()
    cluster = HollowCluster(scenario)
    job = KINDS[scenario.kind](cluster)
    for name in scenario.steps:
        print(json.dumps(vars(_measure(cluster, getattr(job, name)))), flush=True)
        if not cluster.nodes_of_job():
            sys.exit(f"the job does not run after the step `{name}`")


if __name__ == "__main__":
    main()
