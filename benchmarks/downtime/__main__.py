"""Runs the rounds, and prints each span beside the peer's, with its phases."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from statistics import median

from benchmarks import downtime
from benchmarks.downtime.limit import filling_seconds
from benchmarks.downtime.spans import SCRIPT, TRAININGS, Round, Scheduler, Span, Training
from benchmarks.report import Report, Row, against, at_most, options_of
from tests.support.lab.caches import AWS

SCHEDULERS = ("slurm", "pods")
"""Modules of this package. Each has a context manager `cluster`, which yields a `Scheduler`."""
GOALS = {"notice": 1.0, "restart": 0.5, "death": None}
OWN_SECONDS = 1.0
AFTER_DEATH_SECONDS = 10.0
"""The goal for all that is not the restore."""


def _phases(spans: Sequence[Span]) -> str:
    columns = zip(*(span.phases for span in spans), strict=True)
    return ", ".join(f"{same[0].name} {median(phase.seconds for phase in same):.2f}" for same in columns)


def _rows(name: str, ours: Sequence[Span], peer: Sequence[Span], most: float | None) -> Iterator[Row]:
    seconds = [[span.seconds() for span in spans] for spans in (ours, peer)]
    yield against(name, *seconds, unit="s", peer="own checkpoint", most=most)
    for label, spans in ("  the scheduler's", ours), ("  … with the peer", peer):
        yield Row(label, median(span.seconds("scheduler") for span in spans), "s", notes=_phases(spans))
    own_seconds = median(span.seconds("ours") for span in ours)
    yield at_most("  ours, outside the engine", own_seconds, unit="s", most=OWN_SECONDS)


def measure(report: Report, label: str, scheduler: Scheduler, training: Training, rounds: int) -> None:
    ours: list[Round] = []
    peer: list[Round] = []
    for _ in range(rounds):
        for side, results in ("ours", ours), ("peer", peer):
            results.append(scheduler.run_round(training, is_protected=results is ours))
            for name in GOALS:
                span = getattr(results[-1], name)
                print(f"{label}, {name}, {side}: {span.seconds():.2f} s: {_phases([span])}", file=sys.stderr)
                report.samples.append({"job": label, "span": name, "side": side, "phases": span.phases})
    size = max(result.saved_bytes for result in ours)
    filling = min(filling_seconds(size) for _ in range(3))
    for name, most in GOALS.items():
        spans = [[getattr(result, name) for result in results] for results in (ours, peer)]
        report.rows += _rows(f"{label}, {name}", spans[0], spans[1], most)
        # The smaller share of the two sides, since a slow save lengthens Slurm's clean-up.
        least = min(median(span.seconds("scheduler") for span in side) for side in spans) + filling
        report.add(Row("  physical limit", least, "s", notes=f"with {size / 1e9:.1f} GB of new pages"))
    beside = median(result.death.seconds() - result.death.seconds("engine") for result in ours)
    report.add(at_most("  all but the restore", beside, unit="s", most=AFTER_DEATH_SECONDS))


def _compile_imports(training: Training) -> None:
    """Run the script up to its first step. The jobs' user can't write compiled files, and would be slower."""
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    imports = "import boto3, torch.distributed.checkpoint.state_dict, runpy, sys; del sys.argv[0]"
    command = [sys.executable, "-c", f"{imports}; runpy.run_path(sys.argv[0])", str(SCRIPT), training.name]
    with subprocess.Popen(command, env=os.environ | alone, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout and any(" step " in line for line in job.stdout)
        job.kill()


def main() -> int:
    parser = options_of(downtime.__doc__ or "")
    parser.add_argument("--scheduler", choices=SCHEDULERS, action="append", help="by default both")
    parser.add_argument("--training", choices=[known.name for known in TRAININGS], action="append")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cache-size", help="of each node; 0 for no caches")
    parser.add_argument("--start-seconds", type=float, default=0, help="that pass before the training starts")
    options = parser.parse_args()
    names = options.training or [known.name for known in TRAININGS[: 1 if options.quick else None]]
    trainings = [
        training._replace(start_seconds=options.start_seconds)
        for training in TRAININGS
        if training.name in names
    ]
    rounds = 1 if options.quick else options.rounds
    os.environ.update(AWS)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    for training in trainings:
        _compile_imports(training)
    report = Report("downtime")
    for name in options.scheduler or SCHEDULERS:
        with import_module(f"benchmarks.downtime.{name}").cluster(
            *filter(None, [options.cache_size])
        ) as scheduler:
            for training in trainings:
                measure(report, f"{name}, {training.name}", scheduler, training, rounds)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
