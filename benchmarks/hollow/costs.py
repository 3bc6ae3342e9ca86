"""What one step has cost, and how that follows from the meters and the nodes' reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_low

from benchmarks.hollow.meters import Reading

Readings = Mapping[str, Reading]


@dataclass(frozen=True)
class StepCost:
    """CPU seconds, memory and threads are by role: coordinator, relay, spare, arbiter and runner."""

    step: str
    failure: str
    cpu_seconds: dict[str, float]
    cpu_in_pause: dict[str, float]
    cpu_until: dict[str, dict[str, float]]
    """Until the first node has begun each phase."""
    peak_bytes: dict[str, int]
    threads: dict[str, int]
    traffic: list[dict[str, int]]
    """The counts of each node: see `TrafficCounter`."""
    faults: dict[str, int]
    seconds: float
    cpu_of_nodes: float

    def totals(self, kind: str) -> list[int]:
        """Return each node's sum of `calls`, `connections` or `bytes`."""
        return [sum(count for name, count in node.items() if name.startswith(kind)) for node in self.traffic]

    def median_traffic(self) -> Counter[str]:
        names = sorted({name for node in self.traffic for name in node})
        return +Counter({name: median_low(node.get(name, 0) for node in self.traffic) for name in names})


def by_role(values: Mapping[str, float]) -> dict[str, list[float]]:
    roles: dict[str, list[float]] = {}
    for meter, value in values.items():
        roles.setdefault(meter.partition(".")[2], []).append(value)
    return roles


def cpu_between(before: Readings, after: Readings) -> dict[str, float]:
    """Return the CPU seconds of each role. Processes of one role work in turn."""
    spent = {meter: after[meter].cpu_seconds - before.get(meter, Reading()).cpu_seconds for meter in after}
    return {role: sum(seconds) for role, seconds in by_role(spent).items()}
