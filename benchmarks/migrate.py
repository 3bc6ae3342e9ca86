"""The longest gap between two steps of a rank whose peer moves to another node of a lab, against
`take --stop` and `restore --nodes`."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.gaps import SETTLE_SECONDS
from benchmarks.net import limit_links
from benchmarks.pause import engine
from benchmarks.report import Report, Row, at_most, options_of
from cw_snapshot.lab import labs
from tests.support.engine import TRAIN, Engine, eventually, losses

BALLAST = Path(__file__).absolute().parent / "jobs" / "ballast.py"
PEER = "take --stop, restore --nodes"
GOAL_SECONDS = 0.5
GOAL_RATE = 0.8 * 2e9 / 8
"""Bytes a second at which changed pages must cross a link of 2 Gbit/s."""
FIELDS = ("pause_seconds", "ahead_bytes", "changed_bytes", "adopted_bytes", "poured_bytes", "phase_seconds")


@dataclass(frozen=True)
class Job:
    """Two ranks, of which rank 1 moves."""

    row: str
    before: tuple[str | Path, ...]
    """Its command up to the output folder."""
    after: str
    limited: bool = False
    """Whether the links carry 2 Gbit/s. They stay so: such jobs come last."""


JOBS = (
    Job("gap_200MiB", (BALLAST,), "200 small"),
    Job("gap_200MiB_thp", (BALLAST,), "200 huge"),
    Job("gap_2GiB", (BALLAST,), "2048 small"),
    Job("gap_2GiB_thp", (BALLAST,), "2048 huge"),
    Job("gap_ddp_2gbit", (TRAIN, "--out"), "--steps 1000000 --width 2048 --workers 1 --times", limited=True),
)


def step_times(out: Path, more: int = 0) -> list[float]:
    """When rank 0 ended its steps, once it has made so many more."""
    wanted = len(losses(out).get(0, [])) + more
    eventually("it makes steps", lambda: len(losses(out).get(0, [])) >= wanted)
    return [float(line.split()[-1]) for line in losses(out)[0]]


@contextmanager
def watched(out: Path) -> Iterator[dict[str, Any]]:
    """A sample, which gets the longest gap from the step before this context to some steps after it."""
    before = step_times(out)
    sample = {"step_seconds": median(b - a for a, b in pairwise(before))}
    yield sample
    time.sleep(SETTLE_SECONDS)
    sample["gap_seconds"] = max(b - a for a, b in pairwise(step_times(out, 2)[len(before) - 1 :]))


def measure(e: Engine, job: Job, rounds: int) -> tuple[list[dict[str, Any]], float]:
    """A sample for each move, there and back; and the peer's gap in seconds."""
    out, name = e.folder / "out", job.row
    command = [sys.executable, "-u", *job.before, out, *job.after.split()]
    e.job(name, command, "--nodes", "n1,n2", "--nproc-per-node", "1")
    step_times(out, 8)
    moves, here, there = [], "n2", "n3"
    for _ in range(rounds):
        with watched(out) as sample:
            told = e.ok("migrate", name, "--from", here, "--to", there, "--json").json
        moves.append({"row": name, **sample, **{field: told[field] for field in FIELDS}})
        here, there = there, here
    with watched(out) as peer:
        e.ok("take", name, "--stop")
        e.restore(f"latest:{name}", "--nodes", f"n1,{there}")
    e.ok("stop", name, "--kill-after", "0s")
    return moves, peer["gap_seconds"]


def row_of(job: Job, moves: list[dict[str, Any]], peer: float) -> Row:
    gap, step, pause, changed = (
        median(move[key] for move in moves)
        for key in ("gap_seconds", "step_seconds", "pause_seconds", "changed_bytes")
    )
    worst = max(move["gap_seconds"] for move in moves)
    notes = f"worst {worst:.2f} s, pause {pause:.2f} s, step {step:.2f} s, {changed / 1e6:.0f} MB changed"
    most = round(GOAL_SECONDS + (changed / GOAL_RATE if job.limited else 0), 3)
    row = at_most(job.row, gap, unit="s", most=most, notes=notes)
    return replace(row, peer=PEER, peer_value=peer, ratio=gap / peer)


def main() -> int:
    rows = [job.row for job in JOBS]
    parser = options_of(__doc__ or "")
    parser.add_argument("--row", action="append", choices=rows, help="only this row; may be repeated")
    parser.add_argument("--rounds", type=int, help="moves for each row (3)")
    options = parser.parse_args()
    wanted = options.row or (rows[:2] if options.quick else rows)
    report, name = Report("migrate"), f"bench-{os.getpid()}"
    try:
        lab, _ = labs.up(name, 3, 1)
        for job in (job for job in JOBS if job.row in wanted):
            if job.limited:
                limit_links(lab.plan)
            with engine() as e:
                # A long pause is a result, not a reason to abort.
                e.environment |= {
                    "CW_SNAPSHOT_CLUSTER": str(lab.cluster_file),
                    "CW_SNAPSHOT_MAX_PAUSE": "60s",
                }
                moves, peer = measure(e, job, options.rounds or (1 if options.quick else 3))
            report.samples += moves
            report.add(row_of(job, moves, peer))
    finally:
        labs.down(name)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
