"""What a folder with a million files adds to a take and a restore, against `find` on that folder."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from benchmarks.pause import engine
from benchmarks.report import Report, against, at_most, options_of
from tests.support.engine import COUNTER

FILES = 1_000_000
QUICK_FILES = 60_000
BUDGET_SECONDS = {"pause": 0.1, "take": 3.0, "restore": 3.0}
PLACES = {"own_folder": "tmp/spill", "tmpdir": "tmp", "output": "work/samples"}
JOB = f"import os; spill = os.environ['TMPDIR'] + '/spill'; os.makedirs(spill, exist_ok=True)\n{COUNTER}"


def timed(work: Callable[..., object], *arguments: object) -> float:
    begun = time.monotonic()
    work(*arguments)
    return time.monotonic() - begun


def measure(place: str, files: int, rounds: int) -> dict[str, list[float]]:
    """Return the seconds of each part for a job that has made so many files in one of its folders."""
    seconds: dict[str, list[float]] = {part: [] for part in (*BUDGET_SECONDS, "find")}
    with engine() as e, tempfile.TemporaryDirectory(dir="/var/tmp", prefix="cw-bench-") as top:
        for name in ("tmp", "work/samples"):
            Path(top, name).mkdir(parents=True)
        e.job("job", ["env", f"TMPDIR={top}/tmp", sys.executable, "-c", JOB], cwd=Path(top, "work"))
        e.wait_lines("job", 1)
        for number in range(files):
            os.mknod(f"{top}/{place}/sample-{number}")
        os.sync()
        for number in range(rounds):
            seconds["take"].append(timed(lambda: seconds["pause"].append(e.take("job")["pause_seconds"])))
            os.mknod(f"{top}/{place}/later-{number}")
            e.stop("job")
            seconds["restore"].append(timed(e.restore, "job", "--files", "set-aside"))
            seconds["find"].append(timed(subprocess.check_call, ["find", top, "-size", "+1G"]))
    return seconds


def main() -> int:
    options = options_of(__doc__).parse_args()
    rounds = 1 if options.quick else 5
    report = Report("job_files")
    empty = measure("tmp", 0, rounds)
    for name, place in PLACES.items():
        full = measure(place, QUICK_FILES if options.quick else FILES, rounds)
        for part, budget in BUDGET_SECONDS.items():
            report.add(
                at_most(
                    f"{name}_{part}_added", median(full[part]) - median(empty[part]), unit="s", most=budget
                )
            )
        report.add(
            against(f"{name}_take", full["take"], full["find"], unit="s", peer="find, with a stat of each")
        )
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
