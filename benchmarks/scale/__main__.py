"""Run the real classes on synthetic sizes, and report the cost of each unit at one and ten times the size."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict

from benchmarks.report import Report, Row, options_of
from benchmarks.scale import clusters
from benchmarks.scale.costs import Cost, measure_part
from cw_snapshot.cli.base.tables import print_table

PARTS: tuple[str, ...] = (
    "restore",
    "caches",
    "s3",
    "coordinator",
    "busy_job",
    "large_ranks",
    "locations",
    "take_pages",
    "maintenance",
    "large_repository",
    "busiest_folder",
    "watching",
    "gpu_pause",
    "cluster_store",
)
"""The modules of this folder that have a function `measure(quick)`, which returns costs and rows."""


def _cells(cost: Cost) -> list[str]:
    totals = (cost.cpu, cost.gil, cost.memory, cost.requests, cost.transferred)
    each = ["" if total is None else f"{total / cost.count:.3g}" for total in totals]
    return [cost.name, f"{cost.count:.3g}", cost.unit, *each]


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--part", action="append", choices=PARTS, help="only this part; may be repeated")
    options = parser.parse_args()
    results: list[Cost | Row] = []
    for part in options.part or PARTS:
        # A new process for each, so that none inherits the threads and memory of another.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            results += pool.submit(measure_part, part, options.quick).result()
    costs = [result for result in results if isinstance(result, Cost)]
    heads = ("WORK", "COUNT", "UNIT", "CPU S/UNIT", "GIL S/UNIT", "MEMORY B/UNIT", "REQUESTS/UNIT", "B/UNIT")
    print_table(heads, [_cells(cost) for cost in costs])
    print()
    if clusters.PARTS.issubset(options.part or PARTS):
        print_table(("CALCULATED, FOR NODES OF 640 GB", *map(str, clusters.NODES)), clusters.table(costs))
        print()
    rows = [result for result in results if isinstance(result, Row)]
    return Report("scale", rows, [asdict(cost) for cost in costs]).finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
