"""How much of its step rate a training keeps while it is taken again and again, and how fast a job on huge
pages is after a take, beside a twin that is never taken.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.pause import engine
from benchmarks.report import Report, Row, against, arguments
from tests.support.engine import Engine, eventually, losses

INTERVAL_SECONDS = 30.0
GOAL = 0.90
TWIN_GOAL = 1.05
AFTER_SECONDS = 30
WINDOW_SECONDS = 5
JOBS = Path(__file__).parent / "jobs"


def steps_in(out: Path, seconds: float) -> float:
    """Steps per second over some time."""
    begin, before = time.monotonic(), len(losses(out)[0])
    time.sleep(seconds)
    return (len(losses(out)[0]) - before) / (time.monotonic() - begin)


def steps_with_take(e: Engine, out: Path, interval: float) -> float:
    """Steps per second over one interval that begins with a take."""
    begin, before = time.monotonic(), len(losses(out)[0])
    e.take("ddp")
    left = interval - (time.monotonic() - begin)
    if left > 0:
        time.sleep(left)
    return (len(losses(out)[0]) - before) / (time.monotonic() - begin)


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
    report = Report("steady")
    takes, interval = (2, 10.0) if options.quick else (6, INTERVAL_SECONDS)
    with engine() as e:
        out = e.folder / "out"
        command = [sys.executable, "-u", Path("examples/train_ddp.py").absolute(), "--out", out]
        e.job("ddp", [*command, "--steps", "10000000", "--times"], "--nproc-per-node", "2")
        eventually("it trains", lambda: len(losses(out).get(0, [])) > 50)
        e.take("ddp")  # the first stores everything; from then on it is what a schedule costs
        kept, with_takes, without = [], [], []
        for _ in range(takes):
            without.append(steps_in(out, interval))
            with_takes.append(steps_with_take(e, out, interval))
            kept.append(with_takes[-1] / without[-1])
    ratio = median(kept)
    report.add(
        Row(
            f"steps_kept_{interval:g}s_interval",
            median(with_takes),
            "steps/s",
            "the same job without takes",
            median(without),
            ratio,
            f"ratio >= {GOAL}",
            ratio >= GOAL,
            f"{takes} takes",
        )
    )
    ours, twins = zip(*(step_times() for _ in range(1 if options.quick else 3)), strict=True)
    report.add(against("random_access_step", ours, twins, unit="ms", peer="its twin", most=TWIN_GOAL))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
