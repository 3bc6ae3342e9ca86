"""Processor time of what must answer at once: help, completion and `ps`."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.report import Report, Row, arguments, at_most
from cw_snapshot.cli.main import COMMANDS
from cw_snapshot.cli.policy_cmd import POLICY_COMMANDS
from cw_snapshot.cli.repo_cmd import REPO_COMMANDS
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.operations.recording import operation

MOST_SECONDS = 0.2
TAKES = 200


def cpu_seconds(words: list[str], state: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    variables = {"CW_SNAPSHOT_STATE_DIR": state, "CW_SNAPSHOT_REPOSITORY": f"{state}/repository"}
    subprocess.run(words, env=os.environ | variables, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def record_takes(state: Path) -> None:
    """What completion reads after many takes."""
    (folder := state / "repository" / "snapshots" / "llama").mkdir(parents=True)
    for number in range(TAKES):
        (folder / str(number)).touch()
        with operation(Settings(state), "take", "llama", {}) as op:
            op.result = {"snapshot": str(number)}


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("startup")
    ours = str(Path(sys.executable).with_name("cw-snapshot"))
    names = [*COMMANDS, *(f"repo {n}" for n in REPO_COMMANDS), *(f"policy {n}" for n in POLICY_COMMANDS)]
    with tempfile.TemporaryDirectory(prefix="cw-bench-") as state:
        record_takes(Path(state))

        def measure(*words: str) -> float:
            return median(cpu_seconds(list(words), state) for _ in range(1 if options.quick else 5))

        helps = {name: measure(ours, *name.split(), "--help") for name in names}
        report.samples.append(helps)
        slowest = max(helps, key=helps.__getitem__)
        report.add(at_most("slowest_help", helps[slowest], unit="s", most=MOST_SECONDS, notes=slowest))
        for name, words in {
            "help": ["--help"],
            "complete_jobs": ["__complete", "take", ""],
            "complete_snapshots": ["__complete", "restore", ""],
            "ps": ["ps"],
        }.items():
            report.add(at_most(name, measure(ours, *words), unit="s", most=MOST_SECONDS))
        report.add(Row("python_alone", measure(sys.executable, "-c", ""), "s"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
