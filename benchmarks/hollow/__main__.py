"""What a large job costs its coordinator, its relays and each node. The agents are real, the trees hollow."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, fields
from pathlib import Path
from statistics import median_low

from benchmarks.hollow.costs import StepCost
from benchmarks.hollow.run import run
from benchmarks.hollow.scenario import Scenario
from benchmarks.report import Report, Row, at_most, options_of

_STEPS = {
    "plain": ("run", "ps", "take", "recover", "migrate", "watch", "heal"),
    "containers": ("run", "ps", "take", "recover"),
    "slurm": ("run", "ps", "take", "recover", "watch"),
}
"""The steps that each kind of job has."""
_GOALS = {
    "take_pause_cpu": 2,
    "take_cpu": 15,
    "recover_cpu": 10,
    **dict.fromkeys(("take_memory", "recover_memory"), 500),
    **dict.fromkeys(("take_threads", "recover_threads"), 100),
}


def _options() -> argparse.Namespace:
    parser = options_of(__doc__ or "")
    add = parser.add_argument
    add("steps", nargs="*", metavar="STEP", help=f"after `run`; by default all of the kind: {_STEPS}")
    add("--nodes", type=int, help="of the job; 2,048, or 64 with --quick")
    add("--kind", choices=_STEPS, default=Scenario.kind)
    add("--sockets", type=int, help="connections of each node with other nodes; 2,000")
    add("--late-share", type=float, help="the chance that a node is late in a phase")
    add("--late-seconds", type=float, help="by how much at most; 5")
    add("--failing-share", type=float, help="the chance that one upload of a node fails in a take")
    add("--seed", type=int, help="chooses those nodes")
    add("--patience", type=int, help="multiplies the product's time limits; 50")
    add("--profiles", metavar="DIR", help="write a cProfile file of each measured process, with all threads")
    add("--details", action="store_true", help="also print CPU time by phase, and traffic by message")
    options = parser.parse_args()
    known = _STEPS[options.kind]
    if not set(options.steps) <= set(known[1:]):
        parser.error(f"the steps of this kind of job are {', '.join(known[1:])}")
    options.steps = ["run", *(options.steps or known[1:])]
    if options.nodes is None:
        options.nodes = 64 if options.quick else 2048
    if options.nodes < 3:
        parser.error("a job needs 3 nodes, so that a majority of its witnesses outlives a recovery")
    if options.profiles:
        Path(options.profiles).mkdir(parents=True, exist_ok=True)
        options.profiles = str(Path(options.profiles).absolute())
    return options


def _listed(values: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {round(value, 2)}" for name, value in values.items() if value)


def _rows(cost: StepCost) -> Iterator[Row]:
    def row(what: str, value: float, unit: str, notes: str) -> Row:
        name = f"{cost.step}_{what}"
        if name in _GOALS:
            return at_most(name, value, unit=unit, most=_GOALS[name], notes=notes)
        return Row(name, value, unit, notes=notes)

    leader = "coordinator" if "coordinator" in cost.cpu_seconds else "runner"
    for what, seconds in (("cpu", cost.cpu_seconds), ("pause_cpu", cost.cpu_in_pause)):
        if seconds:
            yield row(
                what, sum(seconds.get(role, 0) for role in (leader, "relay", "spare")), "s", _listed(seconds)
            )
    megabytes = {role: size // 10**6 for role, size in cost.peak_bytes.items()}
    yield row("memory", megabytes.get(leader, 0), "MB", _listed(megabytes))
    yield row("threads", cost.threads.get(leader, 0), "threads", _listed(cost.threads))
    for kind in ("calls", "connections", "bytes"):
        totals = cost.totals(kind)
        yield row(kind, median_low(totals), "a node", f"the busiest node {max(totals)}")


def _print_progress(cost: StepCost, *, details: bool) -> None:
    outcome = f"FAILED, {cost.failure}" if cost.failure else "done"
    cpu = _listed({**cost.cpu_seconds, "all nodes": cost.cpu_of_nodes})
    lines = [f"{cost.step}: {outcome} after {cost.seconds:.0f} s; CPU seconds: {cpu}", _listed(cost.faults)]
    if details:
        lines += [f"until {event}: {_listed(seconds)}" for event, seconds in cost.cpu_until.items()]
        lines.append(f"the median node: {_listed(cost.median_traffic())}")
    print("\n    ".join(filter(None, lines)), file=sys.stderr)


def main() -> int:
    options = _options()
    given = {field.name: getattr(options, field.name, None) for field in fields(Scenario)}
    report = Report("hollow")
    failures = 0
    for cost in run(Scenario(**{name: value for name, value in given.items() if value is not None})):
        _print_progress(cost, details=options.details)
        report.samples.append(asdict(cost))
        failures += bool(cost.failure)
        if not cost.failure:
            report.rows += _rows(cost)
    report.add(at_most("failed_steps", failures, unit=f"of {len(options.steps)}", most=0))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
