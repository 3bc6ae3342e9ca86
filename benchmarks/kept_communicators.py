"""The pause of a take that keeps 20 communicators, against that of a take that destroys and recreates them.

The real NCCL runs over the stand-in for CUDA, on two nodes of a lab and over our net plugin. NCCL's part is
what a take reports outside the driver's and criu's phases. The plugin dials again after that part, so the
last row has the longest time between two of the job's steps. This needs root.
"""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from benchmarks.pause import engine
from benchmarks.report import Report, against, arguments
from cw_snapshot.lab import labs
from tests.support.fake_nccl.harness import NcclJob, nccl_job

GOAL = 0.25
_POLL_SECONDS = 0.005


@dataclass
class Pauses:
    """Seconds, for each take."""

    nccl: list[float] = field(default_factory=list)
    whole: list[float] = field(default_factory=list)
    between_steps: list[float] = field(default_factory=list)


def _take(job: NcclJob, log: Path) -> tuple[Any, float]:
    """Return a take's report, and the longest time for which the job's log did not grow."""
    longest = 0.0
    size = log.stat().st_size
    grown = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        taken = pool.submit(job.take, "--max-pause", "60s")
        while not taken.done():
            time.sleep(_POLL_SECONDS)
            longest = max(longest, time.monotonic() - grown)
            if log.stat().st_size != size:
                size = log.stat().st_size
                grown = time.monotonic()
    return taken.result(), longest


def _measure(takes: int, *, keep: bool) -> Pauses:
    name = f"bench-{os.getpid()}"
    pauses = Pauses()
    with engine() as e, pytest.MonkeyPatch.context() as patch, nccl_job(e, patch) as job:
        job.use_plugin()
        if keep:
            job.keep_communicators()
        try:
            lab, _ = labs.up(name, 2, 1)
            e.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
            job.logs = lab.folder / "nodes"
            job.start("many", 1, "n1,n2")
            for _ in range(takes):
                report, longest = _take(job, next(job.logs.rglob("output.log")))
                if any(finding["code"] == "nccl-not-kept" for finding in report["findings"]):
                    sys.exit(f"the communicators were not kept: {report['findings']}")
                nodes = report["node_times"].values()
                pauses.nccl.append(max(one["down"] + one["went"] - one["released"] for one in nodes))
                pauses.whole.append(max(one["went"] for one in nodes))
                pauses.between_steps.append(longest)
        finally:
            labs.down(name)
    return pauses


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("kept_communicators")
    takes = 2 if options.quick else 5
    kept = _measure(takes, keep=True)
    recreated = _measure(takes, keep=False)
    peer = "destroying and recreating"
    report.add(against("nccl_part", kept.nccl, recreated.nccl, unit="s", peer=peer, most=GOAL))
    report.add(against("whole_pause", kept.whole, recreated.whole, unit="s", peer=peer, most=1))
    report.add(
        against("between_steps", kept.between_steps, recreated.between_steps, unit="s", peer=peer, most=1)
    )
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
