"""How long a take needs beside a job that keeps all CPUs busy, and how many steps the job makes meanwhile.

The kernel divides the CPUs by nice values within a cgroup, and otherwise between sessions. Both are measured.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from statistics import median

from benchmarks.pause import engine
from benchmarks.report import Row, against, at_least
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.engine import COMMAND, Engine, eventually
from tests.support.groups import control_group, inside

_RANK = Path(__file__).parents[1] / "jobs" / "busy_rank.py"
_SAMPLE_SECONDS = 1.0


def measure(quick: bool) -> list[Row]:
    mib, rounds = (64, 1) if quick else (900, 1)
    return [row for place in ("cgroup", "session") for row in _rows(place, mib, rounds)]


def _rows(place: str, mib: int, rounds: int) -> list[Row]:
    idle, busy, kept = [], [], []
    with control_group("cpu") if place == "cgroup" else nullcontext() as group, engine() as e:
        before = inside(group, []) if group else []
        ranks = len(os.sched_getaffinity(0))
        rank = [sys.executable, _RANK, e.folder, str(mib // ranks)]
        e.job("busy", [*before, *rank], "--nproc-per-node", str(ranks))
        eventually("all ranks compute", lambda: len(list(e.folder.glob("steps.*"))) == ranks)
        for _ in range(rounds):
            (e.folder / "rest").touch()
            idle.append(_take(e, before)[0])
            (e.folder / "rest").unlink()
            time.sleep(2 * _SAMPLE_SECONDS)
            usual = _step_rate(e, _SAMPLE_SECONDS)
            seconds, rate = _take(e, before)
            busy.append(seconds)
            kept.append(rate / usual)
    return [
        against(f"durable_beside_busy_job_{place}", busy, idle, unit="s", peer="an idle job", most=4),
        at_least(f"steps_kept_while_storing_{place}", median(kept), unit="of the usual", least=0.667),
    ]


def _take(e: Engine, before: list[str | Path]) -> tuple[float, float]:
    """Take into an empty repository. Return the seconds until the snapshot was durable, and the job's steps a
    second while its pages were stored.
    """
    store = e.folder / "empty"
    Repository.init(open_backend(store, create=True))
    words = [*before, COMMAND, "take", "busy", "--json", "--repo", store]
    done = subprocess.run(words, env=e.environment, start_new_session=True, capture_output=True, check=False)
    assert not done.returncode, done
    report = json.loads(done.stdout)
    rate = _step_rate(e, report["store_seconds"])
    subprocess.run(["rm", "-r", store], check=True)
    return report["durable_seconds"], rate


def _step_rate(e: Engine, seconds: float) -> float:
    """Return the steps a second of all ranks in the last `seconds`."""
    since = time.monotonic() - seconds
    times = [line for path in e.folder.glob("steps.*") for line in path.read_text().split()]
    return sum(float(line) > since for line in times) / seconds
