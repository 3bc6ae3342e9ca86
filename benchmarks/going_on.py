"""What it costs to undo a take's stop, and what a take costs a job afterwards.

The pauses are compared with those of release c2abaf65, which left most of the stop's effects to the job. Both
take the same job in turns. The speed afterwards is compared with that of a twin that is never taken.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.gaps import SETTLE_SECONDS, longest_gap_ms
from benchmarks.pause import SHAPE_MIB, engine, rounds_of, worst_stall
from benchmarks.report import Report, Row, against, arguments
from tests.release.installation import TODAY, Installation, build_release, output_of
from tests.support.build import compile_c
from tests.support.engine import TRAIN, Engine, eventually, losses

RELEASE = "c2abaf65"
JOBS = Path(__file__).parent / "jobs"
THREADS = 512
THREADS_GOAL, DDP_GOAL, SPEED_GOAL = 1.25, 1.1, 1.05
AFTER_SECONDS = 30
WINDOW_SECONDS = 5


def stalls(
    e: Engine, release: Path, rounds: int, stall_of: Callable[[Callable[[], None]], float]
) -> tuple[list[float], list[float]]:
    """Return the stalls in ms that today's takes of the engine's job cause, and those of the release."""

    def take(python: Path) -> None:
        output_of(python, "-Im", "cw_snapshot.cli", "take", "job", "--max-pause=60s", env=e.environment)
        time.sleep(SETTLE_SECONDS)

    take(TODAY)  # the first stores everything
    return rounds_of(rounds, *(partial(stall_of, partial(take, python)) for python in (TODAY, release)))


def threads_row(release: Path, folder: Path, rounds: int) -> Row:
    program = compile_c([JOBS / "writer.c"], folder / "writer", "-O2", "-lpthread")
    with engine() as e:
        e.job("job", [program, str(SHAPE_MIB), "small", str(THREADS - 1), "0"])
        eventually("it is ready", lambda: "ready" in e.log("job"))
        log = Path(e.store.find("job").record.log)

        def stall_of(take: Callable[[], None]) -> float:
            begin = time.monotonic()
            take()
            return worst_stall(log, begin)

        ours, theirs = stalls(e, release, rounds, stall_of)
    return against(f"threads_{THREADS}", ours, theirs, unit="ms", peer=RELEASE, most=THREADS_GOAL)


def ddp_row(release: Path, rounds: int) -> Row:
    with engine() as e:
        out = e.folder / "out"
        command = [sys.executable, "-u", TRAIN, "--out", out, "--steps", "1000000", "--times"]
        e.job("job", command, "--nproc-per-node", "2")
        eventually("it trains", lambda: len(losses(out).get(0, [])) > 50)

        def stall_of(take: Callable[[], None]) -> float:
            begin = time.time()
            take()
            return longest_gap_ms([float(line.split()[3]) for line in losses(out)[0][:-1]], begin)

        ours, theirs = stalls(e, release, rounds, stall_of)
    return against("gap_ddp", ours, theirs, unit="ms", peer=RELEASE, most=DDP_GOAL)


def step_times() -> list[float]:
    """Return the CPU ms of a step with random access half a minute after a take, and those of the twin."""
    names = ("job", "twin")
    with engine() as e:
        for name in names:
            e.job(name, [sys.executable, JOBS / "random_access.py"])
            e.wait_lines(name, 20)
        e.take("job")
        begin = time.monotonic() + AFTER_SECONDS
        time.sleep(AFTER_SECONDS + WINDOW_SECONDS)
        steps = ([map(float, line.split()) for line in e.log(name)] for name in names)
        return [median(seconds * 1e3 for end, seconds in lines if end > begin) for lines in steps]


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("going_on")
    rounds = 2 if options.quick else 15
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        folder = Path(name)
        (folder / "source").mkdir()
        release = Installation(folder / "release", build_release(folder / "source", RELEASE)).python
        report.add(threads_row(release, folder, rounds))
        report.add(ddp_row(release, rounds))
    ours, twins = zip(*(step_times() for _ in range(1 if options.quick else 3)), strict=True)
    report.add(against("random_access_step", ours, twins, unit="ms", peer="its twin", most=SPEED_GOAL))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
