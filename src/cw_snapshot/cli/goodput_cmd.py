"""`cw-snapshot goodput`: simulate what failures cost a fleet.

The simulator (docs/guides/goodput.md) compares *strategies*, which are ways to protect jobs from failures. It
estimates each one's loss of GPU time with two models: a `linear` formula, and a `simulated` run. An estimate
is None if the loss is over 90%.

The inputs are those of a built-in *example*, overridden by measurements (--measured) and then by FILE. Each
input has an `origin`, such as `assumption` or `measured`. The examples other than `fleet` reproduce
comparisons that others have *published*, and some of their inputs were *fitted* to those results.
"""

from __future__ import annotations

from dataclasses import asdict
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.errors import CwError, ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.goodput.inputs import GoodputInputs
    from cw_snapshot.coordinator.policy.goodput.models import StrategyResult

_EXAMPLE_NAMES = ("fleet", "hourly", "gold", "silver")


class NothingMeasuredError(CwError):
    """No job that matches {jobs!r} has a recorded same-step recovery, or a working mirror.

    Fix: `cw-snapshot ps` says why a mirror is off, and `cw-snapshot cluster savings` lists the recovered
    jobs. Only jobs with --same-step or --mirror count, and only recoveries by this release. Leave out
    --measured to calculate with assumptions.
    """

    code = "nothing-measured"
    exit_code = ExitCode.NOT_FOUND


@command("goodput", ExitCode.NOT_FOUND, ExitCode.UNREACHABLE)
@settings_options("cluster")
@click.option(
    "--example",
    type=click.Choice(_EXAMPLE_NAMES),
    help=(
        "Use this built-in set of inputs (default: fleet). The sets other than fleet reproduce published "
        "comparisons."
    ),
)
@click.option(
    "--measured",
    metavar="JOBS",
    help="Derive inputs from the recoveries and mirrors of these jobs, such as 'llama-*'. Needs root.",
)
@click.option("--print-inputs", is_flag=True, help="Only print the inputs, as a file to edit.")
@click.argument("file", type=GivenPath(), required=False)
def goodput_command(
    context: CommandContext, example: str | None, measured: str | None, print_inputs: bool, file: Path | None
) -> None:
    """Simulate what failures cost a fleet with snapshots, same-step, migration or the job's own checkpoints.

    FILE holds the inputs (docs/guides/goodput.md). Values in FILE override measured inputs. The command needs
    no policy or repository.

    \b
    cw-snapshot goodput --print-inputs >fleet.yaml
    cw-snapshot goodput fleet.yaml
    cw-snapshot goodput fleet.yaml --measured 'llama-*'
    """
    from cw_snapshot.coordinator.policy.goodput.examples import EXAMPLES
    from cw_snapshot.coordinator.policy.goodput.inputs import GoodputInputs, read_inputs
    from cw_snapshot.coordinator.policy.goodput.models import best_strategies, compare_strategies

    if file and example:
        raise UsageError(what=f"give FILE or --example, not both; FILE can say `example: {example}`")
    example = example or "fleet"
    inputs = read_inputs(file) if file else GoodputInputs(example, EXAMPLES[example])
    if measured is not None:
        inputs = _with_measured(context, inputs, measured)
    inputs_document = {
        "example": inputs.example,
        "inputs": {name: asdict(figure) for name, figure in inputs.values.items()},
    }
    if print_inputs:
        context.answer("goodput-inputs", inputs_document, lambda: click.echo(inputs.to_yaml()))
        return
    results = compare_strategies(inputs.fleet())
    document = {
        **inputs_document,
        "results": [asdict(result) for result in results],
        "least": best_strategies(results),
        "published": [asdict(published) for published in inputs.published()],
        "notes": _notes(inputs),
    }
    context.answer("goodput", document, lambda: _print(inputs, results, best_strategies(results)))


def _with_measured(context: CommandContext, inputs: GoodputInputs, jobs: str) -> GoodputInputs:
    """Return `inputs` with what was measured for the jobs that match the pattern `jobs`: in their past
    same-step recoveries, and by their running mirrors (`run --mirror`).
    """
    from cw_snapshot.coordinator.cluster.mirror_states import mirror_state
    from cw_snapshot.coordinator.policy.goodput.measured import inputs_from_mirrors, inputs_from_recoveries
    from cw_snapshot.coordinator.records.recovery_history import read_recoveries
    from cw_snapshot.coordinator.records.store.opening import open_store

    running = [job for job in context.store().cluster.active() if fnmatchcase(job.id, jobs)]
    states = [mirror_state(job, context.cluster()) for job in running]
    mirrors = [state for state in states if state]
    history = [
        recovery
        for recovery in read_recoveries(open_store(context.settings))
        if fnmatchcase(recovery.job, jobs)
    ]
    recorded = inputs_from_recoveries([recovery.same_step for recovery in history if recovery.same_step])
    with_recoveries = inputs.with_measured(recorded)
    # A mirror's overhead is a share of a training step's time. If that time is only assumed, None leaves the
    # overhead out.
    step = None if with_recoveries.values["step"].origin == "assumption" else with_recoveries.fleet().step
    measured = inputs_from_mirrors(mirrors, step) | recorded
    if not measured:
        raise NothingMeasuredError(jobs=jobs)
    return inputs.with_measured(measured)


def _notes(inputs: GoodputInputs) -> list[str]:
    notes = ["cw-snapshot has not been measured on GPUs, and the default migration is a take and a restore"]
    if inputs.example != "fleet":
        notes.append(f"the example {inputs.example} describes Clockwork's TorchPass, not cw-snapshot")
    elif inputs.values["checkpoint_pause"].origin == "assumption":
        notes.append(
            "checkpoints are assumed to be synchronous; for asynchronous ones, try checkpoint_pause: 5s"
        )
    fleet = inputs.fleet()
    if fleet.snapshot_interval != "off" and fleet.same_step_rollbacks < 1:
        notes.append(
            "same-step needs replicas or --mirror; if `ps` does not say ready, set same_step_rollbacks: 100%"
        )
    if any(figure.origin == "measured" for figure in inputs.values.values()):
        notes.append("measured inputs are not scaled: they hold only for jobs of the measured size")
    fitted = [name for name, figure in inputs.values.items() if figure.origin == "fitted"]
    if fitted:
        notes.append(
            "these inputs were fitted to the published results, so agreement is no proof: "
            f"{', '.join(fitted)}"
        )
    unitless = inputs.without_unit()
    if unitless:
        notes.append(f"these inputs have no unit, and were read as seconds: {', '.join(unitless)}")
    if any(figure.origin == "assumption" for figure in inputs.values.values()):
        notes.append("the result rests on assumptions: --print-inputs prints a file for your own numbers")
    return notes


def _print(inputs: GoodputInputs, results: list[StrategyResult], cheapest: list[str]) -> None:
    input_rows = [
        (name, figure.value, figure.origin, figure.source) for name, figure in inputs.values.items()
    ]
    print_table(("INPUT", "VALUE", "ORIGIN", "SOURCE"), input_rows)
    click.echo()
    heads = ("STRATEGY", "INTERVAL", "LINEAR LOSS", "SIMULATED LOSS", "RUN TIME", "COST A MONTH")
    print_table(heads, [_row(result) for result in results])
    click.echo()

    breakdowns = [(result.strategy, result.simulated.parts) for result in results if result.simulated]
    if breakdowns:
        rows = [(name, *map(_percent, parts.values())) for name, parts in breakdowns]
        _, first_parts = breakdowns[0]
        print_table(("SIMULATED LOSS OF", *map(str.upper, first_parts)), rows)
        best, *runners_up = cheapest
        click.echo(
            f"\nloses least: {best}" + (f"; too close to call: {', '.join(runners_up)}" if runners_up else "")
        )
    else:
        click.echo("every strategy loses over 90%")

    by_name = {result.strategy: result for result in results}
    for published in inputs.published():
        # A published figure names the model and the field of ours that it is to be compared with.
        estimate = getattr(by_name[published.strategy], published.model)
        our_value = getattr(estimate, published.field)
        to_text = "{:.1%}".format if published.field == "loss" else _time
        click.echo(
            f"{published.strategy}: published {to_text(published.value)}, "
            f"{published.model} {to_text(our_value)} with fitted inputs"
        )
    for remark in _notes(inputs):
        click.echo(f"note: {remark}")


def _row(result: StrategyResult) -> tuple[str, ...]:
    interval = _time(result.interval_seconds) if result.interval_seconds else "-"
    first_cells = (result.strategy, interval, _percent(result.linear.loss) if result.linear else "over 90%")
    simulated = result.simulated
    if simulated is None:
        return (*first_cells, "over 90%", "-", "-")
    return (
        *first_cells,
        f"{simulated.loss:.2%} ± {simulated.margin:.2%}",
        _time(simulated.wall_seconds),
        f"{simulated.cost_per_month:,.0f}",
    )


def _percent(share: float) -> str:
    return f"{share:.2%}"


def _time(seconds: float) -> str:
    for unit, length, digits in (("d", 86400, 1), ("min", 60, 0)):
        if seconds >= 3 * length:
            return f"{seconds / length:.{digits}f} {unit}"
    return f"{seconds:.0f} s"
