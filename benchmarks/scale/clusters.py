"""Calculating what a take, a restore and a prune cost on large clusters, from the costs of each unit."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from benchmarks.scale.costs import Cost
from benchmarks.scale.large_repository import LARGE_PACK_CHUNKS, SMALL_PACK_CHUNKS
from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE
from cw_snapshot.storage.backends.backend import WHOLE_PACK
from cw_snapshot.storage.format.chunker import MAX_NEW_AVERAGE
from cw_snapshot.storage.maintenance.prune_deleter import DELETERS
from cw_snapshot.storage.write.stream_writer import LARGEST_PACK_TARGET, WriterSizes

NODES = (1, 8, 128, 2048)
NODE_GB, RANKS, CORES, LINK_GB_S = 640, 8, 128, 50
REQUEST_GB_S = 0.085
"""What AWS advises to expect of one request to S3."""
FIRST_REQUESTS = 64
"""The requests in flight with which a take or restore begins. They double until the link is full."""
DELETE_SECONDS = 0.025
"""Assumed for one request to S3."""
TAKES_AN_HOUR = 60 / 25
KEPT, MARKED = 10, 6
"""Snapshots, taken every 25 minutes. An expired one stays marked for deletion for 2 to 3 hours."""
MARK_BYTES = 67
"""A pack's digest in a trash entry."""
STORED_SHARE = 0.85
"""Of tensors; none is known or shared, as in sharded training."""
CHUNKS = NODE_GB * 1e9 / MAX_NEW_AVERAGE
STORED_GB = STORED_SHARE * NODE_GB
PACK_BYTES = {"ordinary": WriterSizes.pack_target, "large": LARGEST_PACK_TARGET}
PACK_CHUNKS = {"ordinary": SMALL_PACK_CHUNKS, "large": LARGE_PACK_CHUNKS}
PARTS = {"s3", "locations", "maintenance", "large_repository"}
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
        serial = CHUNKS * each(tables, "cpu")
        cpu, stored = NODE_GB * each(pages, "cpu"), STORED_SHARE * NODE_GB
        on_node = max(cpu / CORES, NODE_GB * each(pages, "gil") / RANKS, stored / LINK_GB_S)
        requests = NODE_GB * each(pages, "requests") + CHUNKS * each(tables, "requests")
        lines += [
            line(f"{command}, a node: processor time", _seconds, cpu + serial),
            line("… least time, by its cores, GILs and link", _seconds, on_node + serial),
            *(
                line(f"… and to fill the link, {kind}", _seconds, on_node + serial + _ramp_seconds(size))
                for kind, size in (PACK_BYTES.items() if command == "take" else [("any", WHOLE_PACK)])
            ),
            line("… memory, without buffers", _bytes, CHUNKS * each(tables, "memory")),
            line(f"{command}, all nodes: requests", _count, per_node=requests),
        ]
    few, many = sorted((cost for cost in costs if cost.name == "prune"), key=lambda cost: cost.count)
    bytes_a_pack = (many.memory - few.memory) / (many.count - few.count)
    for kind, size in PACK_BYTES.items():
        work = f"prune, packs of {PACK_CHUNKS[kind]} chunks"
        packs = STORED_GB * 1e9 / size
        per_node = {
            "trash that a node reads": (_bytes, MARKED * packs * MARK_BYTES),
            "one prune process: processor time": (_seconds, (KEPT + MARKED) * packs * each(work, "cpu")),
            "… memory, besides that for a group": (_bytes, (KEPT + MARKED) * packs * bytes_a_pack),
            "… its deletes of one hour": (_seconds, TAKES_AN_HOUR * packs * DELETE_SECONDS / DELETERS),
        }
        # In a large repository, each of these concerns one folder, which has one group's packs.
        concerned = [min(nodes, GROUP_SIZE) if kind == "large" else nodes for nodes in NODES]
        for label, (show, amount) in per_node.items():
            lines.append([f"{kind}: {label}", *(show(amount * nodes) for nodes in concerned)])
    return lines


def _ramp_seconds(request_bytes: int) -> float:
    """Return the time that is lost until enough requests are in flight: one request's time for each doubling,
    and half of one at the end.
    """
    doublings = math.log2(LINK_GB_S / REQUEST_GB_S / FIRST_REQUESTS)
    return (doublings + 0.5) * request_bytes / (REQUEST_GB_S * 1e9)
