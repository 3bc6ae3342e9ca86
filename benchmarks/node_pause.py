"""How long a DDP job on two nodes stands still for a take, and what that is made of.

The nodes are those of a lab on this machine, so that both take at the same time on the same processors: what
a cluster does side by side is done by turns here.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.gaps import SETTLE_SECONDS, longest_gap_ms, slope
from benchmarks.report import Report, Row, at_most
from cw_snapshot.lab import labs
from tests.support.engine import Engine, eventually, losses

JOB = Path("benchmarks/jobs/ddp_ballast.py").absolute()
NODES = "n1,n2"
SIZES_GIB = (0.25, 1.0, 4.0)
PER_GIB_MS = {"small": 15.0, "huge": 3.0}
CONSTANT_MS = 100.0
PARTS = {
    "stop": ("begin", "stopped"),
    "frozen": ("stopped", "frozen"),
    "dumped": ("frozen", "dumped"),
    "shadows": ("dumped", "shadowed"),
    "go": ("shadowed", "went"),
}
"""Of a pause, each from one point to the next, of the node that needed longest for it."""


@contextmanager
def nodes() -> Iterator[Engine]:
    name = f"bench-{os.getpid()}"
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="cw-bench-") as folder:
        made = Engine(Path(folder))
        try:
            made.environment["CW_SNAPSHOT_CLUSTER"] = str(labs.up(name, 2, 1)[0].cluster_file)
            yield made
        finally:
            made.clean_up()
            labs.down(name)


def parts_ms(node_times: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Milliseconds of each part."""
    points = [{"begin": 0.0, **times} for times in node_times.values()]
    return {
        part: max(times[after] - times[before] for times in points) * 1e3
        for part, (before, after) in PARTS.items()
    }


def one(gib: float, pages: str, rounds: int) -> tuple[list[float], list[dict[str, float]]]:
    """Of each round the longest time between two steps in ms, less a usual step; and its parts.

    A job on huge pages is started anew for each: while a shadow lives the kernel splits them.
    """
    stalls, parts = [], []
    with nodes() as e:
        out = e.folder / "out"

        def start() -> None:
            command = [sys.executable, "-u", JOB, out, str(int(gib * 1024)), pages]
            e.ok("run", "--job-id", "ddp", "--nodes", NODES, "--nproc-per-node", "1", "--", *command)
            before = len(losses(out).get(0, []))
            eventually("it trains", lambda: len(losses(out).get(0, [])) > before + 20)

        def take() -> Any:
            begin = time.time()
            report = e.ok("take", "ddp", "--json").json
            time.sleep(SETTLE_SECONDS)  # a gap ends with the next step
            times = [float(line.split()[2]) for line in losses(out)[0]]
            stalls.append(longest_gap_ms(times, begin))
            parts.append(parts_ms(report["node_times"]))

        start()
        take()  # files are cached, the machine's pace is known
        stalls.clear()
        parts.clear()
        for _ in range(rounds):
            if pages == "huge":
                e.ok("stop", "ddp", "--kill-after", "0s")
                start()
            take()
            time.sleep(SETTLE_SECONDS)
        e.ok("stop", "ddp", "--kill-after", "0s")
    return stalls, parts


def add_rows(report: Report, *, rounds: int, quick: bool) -> None:
    """Rows for two ranks of each size; what a GiB costs, and what is left without any."""
    for pages, suffix in (("small", ""), ("huge", "_thp")):
        medians = {}
        for gib in SIZES_GIB[:1] if quick else SIZES_GIB:
            stalls, parts = one(gib, pages, rounds)
            medians[gib] = median(stalls)
            made_of = ", ".join(f"{part} {median(p[part] for p in parts):.0f}" for part in PARTS)
            report.add(Row(f"nodes_2x{gib:g}GiB{suffix}", medians[gib], "ms", notes=made_of))
        if quick:  # one size has no slope
            return
        per_gib = slope(medians)
        constant = medians[min(medians)] - per_gib * min(medians)
        report.add(at_most(f"nodes_per_GiB{suffix}", per_gib, unit="ms/GiB", most=PER_GIB_MS[pages]))
        report.add(at_most(f"nodes_constant{suffix}", constant, unit="ms", most=CONSTANT_MS))
