"""What the comparison of a job's folders adds to a take and a restore, against `find` on those folders.

Each restore has the default settings, so this fails if a data set costs the job its resume.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.job_files import timed
from benchmarks.pause import engine
from benchmarks.report import Report, against, at_most, options_of
from tests.support.engine import COUNTER

BUDGET_SECONDS = {"pause": 0.01, "take": 3.0, "restore": 1.0}
LAYOUTS = {"own_names": (50, 1000), "data_set_in_folders": (1000, 1000), "flat_data_set": (0, 1_000_000)}
"""How many subfolders the working folder has, and how many files each has, or the working folder itself."""


def fill(top: Path, folders: int, files: int) -> None:
    for folder in [top / f"samples/{number}" for number in range(folders)] or [top]:
        folder.mkdir(parents=True, exist_ok=True)
        for number in range(files):
            os.mknod(f"{folder}/{number}.jpg")
    os.sync()


def measure(folders: int, files: int, rounds: int, *, is_jobs: bool = False) -> dict[str, list[float]]:
    """:param is_jobs: the files are made after the job's start, so that each is compared."""
    seconds: dict[str, list[float]] = {part: [] for part in (*BUDGET_SECONDS, "find")}
    with engine() as e, tempfile.TemporaryDirectory(dir="/var/tmp", prefix="cw-bench-") as top:
        fill(Path(top), folders, 0 if is_jobs else files)
        e.job("job", [sys.executable, "-c", COUNTER], cwd=Path(top))
        e.wait_lines("job", 1)
        fill(Path(top), folders, files if is_jobs else 0)
        for number in range(rounds):
            seconds["take"].append(timed(lambda: seconds["pause"].append(e.take("job")["pause_seconds"])))
            Path(top, f"{number}.log").touch()
            e.stop("job")
            seconds["restore"].append(timed(e.restore, "job"))
            seconds["find"].append(timed(subprocess.check_call, ["find", top, "-size", "+1G"]))
    return seconds


def main() -> int:
    options = options_of(__doc__).parse_args()
    rounds = 1 if options.quick else 5
    report = Report("changed_files")
    empty = measure(0, 0, rounds)
    for name, (folders, files) in LAYOUTS.items():
        full = measure(folders, files // 50 if options.quick else files, rounds, is_jobs=name == "own_names")
        for part, budget in BUDGET_SECONDS.items():
            added = median(full[part]) - median(empty[part])
            report.add(at_most(f"{name}_{part}_added", added, unit="s", most=budget))
        peer = "find, with a stat of each"
        report.add(against(f"{name}_restore", full["restore"], full["find"], unit="s", peer=peer))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
