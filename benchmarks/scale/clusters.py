"""Calculating what a take, a restore and a prune cost on large clusters, from the costs of each unit."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from benchmarks.scale.costs import Cost
from cw_snapshot.storage.format.chunker import MAX_NEW_AVERAGE

NODES = (1, 8, 128, 2048)
NODE_GB, RANKS, CORES, LINK_GB_S = 640, 8, 128, 50
REQUEST_GB_S, REQUESTS_IN_FLIGHT = 0.085, 64
"""What AWS advises to expect of one request to S3, and the default of the setting `uploads`."""
KEPT, MARKED = 10, 6
"""Snapshots, taken every 25 minutes. An expired one stays marked for deletion for 2 to 3 hours."""
MARK_BYTES = 67
"""A pack's digest in a trash entry."""
STORED_SHARE = 0.85
"""Of tensors; none is known or shared, as in sharded training."""
CHUNKS = NODE_GB * 1e9 / MAX_NEW_AVERAGE
PACKS = STORED_SHARE * NODE_GB * 1e9 / (32 << 20)
PARTS = {"s3", "locations", "coordinator", "maintenance"}
"""The parts whose costs the calculation needs."""


def _seconds(value: float) -> str:
    if value < 120:
        return f"{value:.2g} s" if value < 10 else f"{value:.0f} s"
    return f"{value / 60:.0f} min" if value < 7200 else f"{value / 3600:.0f} h"


def _bytes(value: float) -> str:
    return f"{value / 1e6:.3g} MB" if value < 1e9 else f"{value / 1e9:.1f} GB"


def _count(value: float) -> str:
    return f"{int(float(f'{value:.2g}')):,}"


def table(costs: Sequence[Cost]) -> list[list[str]]:
    """Return lines of a label and a figure for each of `NODES`. Each work counts at its largest size."""
    largest = {cost.name: cost for cost in sorted(costs, key=lambda cost: cost.count)}

    def each(work: str, field: str) -> float:
        return getattr(largest[work], field) / largest[work].count

    def line(label: str, show: Callable[[float], str], fixed: float = 0, per_node: float = 0) -> list[str]:
        return [label, *(show(fixed + per_node * nodes) for nodes in NODES)]

    lines = []
    for command in ("take", "restore"):
        pages, tables = f"{command}, S3 over TLS", f"a {command}'s manifest and locations"
        coordinator, serial = f"coordinator: {command}", CHUNKS * each(tables, "cpu")
        cpu, stored = NODE_GB * each(pages, "cpu"), STORED_SHARE * NODE_GB
        on_node = max(cpu / CORES, NODE_GB * each(pages, "gil") / RANKS, stored / LINK_GB_S)
        requests = NODE_GB * each(pages, "requests") + CHUNKS * each(tables, "requests")
        lines += [
            line(f"{command}, a node: processor time", _seconds, cpu + serial),
            line("… least time, by its cores, GILs and link", _seconds, on_node + serial),
            line(
                "… with 64 requests of 85 MB/s", _seconds, stored / REQUESTS_IN_FLIGHT / REQUEST_GB_S + serial
            ),
            line("… memory, without buffers", _bytes, CHUNKS * each(tables, "memory")),
            line(f"{command}, all nodes: requests", _count, per_node=requests),
            line(f"{command}, coordinator: processor time", _seconds, per_node=each(coordinator, "cpu")),
            line("… memory", _bytes, per_node=each(coordinator, "memory")),
        ]
    few, many = sorted((cost for cost in costs if cost.name == "prune"), key=lambda cost: cost.count)
    packs, for_a_pack = (KEPT + MARKED) * PACKS, (many.memory - few.memory) / (many.count - few.count)
    return [
        *lines,
        line("trash that a node reads for each of them", _bytes, per_node=MARKED * PACKS * MARK_BYTES),
        line("prune: processor time", _seconds, per_node=packs * each("prune", "cpu")),
        line(
            "… memory", _bytes, CHUNKS * each("a take's manifest and locations", "memory"), packs * for_a_pack
        ),
    ]
