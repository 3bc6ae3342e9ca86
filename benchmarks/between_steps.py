"""The GPU bytes that a take of a transformer's training copies and stores, against its live tensors.

torch's CUDA build and its allocator are real, and CUDA is a stand-in. `copied` is all that the allocator
holds. `stored` is the snapshot's pages at those addresses that are not zeros, before compression.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from mmap import PAGESIZE
from pathlib import Path

import numpy as np

from benchmarks.pause import engine
from benchmarks.report import Report, against, arguments
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.manifest import ZERO
from cw_snapshot.storage.read.reader import load_manifest
from tests.support import fake_cudart
from tests.support.between_steps import cuts, one_gpu
from tests.support.build import JOBS
from tests.support.engine import Engine, eventually

GOAL = 1.15
TAKEN = ("512", "4", "12")
"""Width, layers and sequences: 14 million parameters, as many as two cores can train."""
LARGE = ("2048", "12", "40")
"""600 million parameters."""
_JOB = Path(__file__).parent / "jobs" / "transformer_segments.py"
_MIB = 1 << 20


def _step(e: Engine, number: int) -> tuple[int, list[tuple[int, int]]]:
    """Wait for the end of a step, and return the live bytes and the segments that the job has reported."""

    def lines() -> list[str]:
        assert e.running(), e.log("train")
        return [line for line in e.log("train") if line.startswith("{")][number - 1 :]

    told = json.loads(eventually(f"step {number}", lines, pause=0.2)[0])
    return told["live"], told["segments"]


def _stored(e: Engine, snapshot: str, segments: Sequence[tuple[int, int]]) -> int:
    repository = Repository.open(e.repository)
    (tree,) = repository.read_commit(repository.find(snapshot)).nodes
    streams = load_manifest(repository, tree.ref).streams
    # The rank has the most memory.
    extents = max((one.extents for one in streams.values()), key=lambda extents: extents["pages"].sum())
    data = extents[extents["chunk"] != ZERO]
    starts = data["start"].astype(np.int64)
    ends = starts + data["pages"].astype(np.int64) * PAGESIZE
    return sum(int((ends.clip(at, at + size) - starts.clip(at, at + size)).sum()) for at, size in segments)


def _add(report: Report, name: str, size: int, live: int, most: float | None) -> None:
    report.add(against(name, [size / _MIB], [live / _MIB], unit="MiB", peer="live tensors", most=most))


def _taken(report: Report, variables: Mapping[str, str]) -> None:
    with engine() as e, one_gpu(e, variables) as python:
        e.job("train", [*python, _JOB, *TAKEN], "--gpu", "--between-steps")
        live, segments = _step(e, 2)
        for title, wait, most in (("within a step", "0", None), ("between steps", "120s", GOAL)):
            e.environment["CW_SNAPSHOT_STEP_WAIT"] = wait
            take = e.ok("take", "train", "--gpu", "--json").json
            if most:
                ((_, evidence),) = cuts(take)
                live, segments = _step(e, int(re.findall(r"^after step (\d+)", evidence)[0]))
            _add(report, f"{title}: copied", sum(size for _, size in segments), live, most)
            _add(report, f"{title}: stored", _stored(e, take["snapshot"], segments), live, most)


def _large(report: Report, title: str, variables: Mapping[str, str]) -> None:
    command = [sys.executable, str(JOBS / "allocations_only.py"), *LARGE]
    before, after, live = map(int, subprocess.check_output(command, env={**os.environ, **variables}).split())
    _add(report, f"600M, {title}: copied within a step", before, live, None)
    _add(report, f"600M, {title}: copied between steps", after, live, GOAL)


def main() -> int:
    options, report = arguments(__doc__ or ""), Report("between_steps")
    with tempfile.TemporaryDirectory() as folder:
        variables = fake_cudart.build(Path(folder))
        _taken(report, variables)
        _large(report, "default allocator", variables)
        expandable = fake_cudart.for_expandable_segments(Path(folder, "expandable"), variables)
        _large(
            report, "expandable segments", {**expandable, "PYTORCH_ALLOC_CONF": "expandable_segments:True"}
        )
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
