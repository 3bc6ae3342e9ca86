"""`cw-snapshot cluster savings`: add up the failures survived and the GPU-hours saved."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from cw_snapshot._text import count_text
from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.coordinator.config.settings import parse_duration
from cw_snapshot.errors import UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.admin.status.savings import Savings


def _seconds(option: str, text: str | None, default: float) -> float:
    try:
        return default if text is None else parse_duration(text).total_seconds()
    except ValueError as error:
        raise UsageError(what=f"{option}: {error}") from error


def _print(total: Savings, by_job: dict[str, Savings]) -> None:
    from cw_snapshot.cli.status_page.savings_text import method_lines, saved_text
    from cw_snapshot.cli.status_page.texts import utc_text

    if total.first_at is None:
        click.echo("no recovery is recorded for that time")
        return
    survived = count_text(total.failures_survived, "failure")
    click.echo(f"{survived} survived since {utc_text(total.first_at)} UTC; about {saved_text(total)} saved\n")
    rows = []
    for job, savings in by_job.items():
        hours = (
            savings.gpu_hours_lost,
            savings.gpu_hours_saved,
            savings.node_hours_lost,
            savings.node_hours_saved,
        )
        rows.append((job, str(savings.failures_survived), *(f"{value:z,.1f}" for value in hours)))
    print_table(("JOB", "FAILURES", "GPU-HOURS LOST", "SAVED", "NODE-HOURS LOST", "SAVED"), rows)
    click.echo("\n" + "\n".join(method_lines(total.baseline)))


def _print_outcomes(outcomes: Sequence[tuple[str, str, int]]) -> None:
    if outcomes:
        click.echo("\nUnchanged jobs at their preemptions and failures:\n")
        rows = [(outcome, cause, f"{count:,}") for outcome, cause, count in outcomes]
        print_table(("OUTCOME", "CAUSE", "COUNT"), rows)


@command("savings")
@settings_options("cluster")
@click.option("--last", metavar="DURATION", help="Count only this recent period, such as 7d.")
@click.option(
    "--checkpoint-interval", metavar="DURATION", help="How often your jobs would checkpoint (default: 1h)."
)
@click.option(
    "--restart-time",
    metavar="DURATION",
    help="How long your jobs would need after a failure to run a step again (default: 10m).",
)
def savings_command(
    context: CommandContext, last: str | None, checkpoint_interval: str | None, restart_time: str | None
) -> None:
    """Add up the failures that jobs have survived, and the GPU-hours that this has saved.

    The cost of each recovery is measured. What the failure would have cost without cw-snapshot is estimated
    from --checkpoint-interval and --restart-time, so give your own figures. The newest 1,000 recoveries
    are kept.

    The command also counts how often unchanged Slurm or Kubernetes jobs were saved, not saved, resumed,
    restarted from the beginning or harmed, by cause. For these counts, the period of --last begins on a full
    hour.

    \b
    cw-snapshot cluster savings --last 7d --checkpoint-interval 30m --restart-time 15m
    """
    from cw_snapshot.coordinator.admin.status.savings import RestartBaseline, add_up
    from cw_snapshot.coordinator.records.outcome_totals import read_totals
    from cw_snapshot.coordinator.records.recovery_history import read_recoveries
    from cw_snapshot.coordinator.records.store.opening import open_store

    defaults = RestartBaseline()
    baseline = RestartBaseline(
        _seconds("--checkpoint-interval", checkpoint_interval, defaults.checkpoint_seconds),
        _seconds("--restart-time", restart_time, defaults.restart_seconds),
    )
    now = time.time()
    # Without --last, `since` is 0, so all recoveries count.
    since = now - _seconds("--last", last, default=now)
    if last is not None and not last.strip()[-1].isalpha():
        raise UsageError(what=f"--last {last} has no unit: write {last}d for days, or {last}h for hours")
    context.prepare_state_dir()
    recoveries = [
        recovery for recovery in read_recoveries(open_store(context.settings)) if recovery.at >= since
    ]
    recoveries_by_job = defaultdict(list)
    for recovery in recoveries:
        recoveries_by_job[recovery.job].append(recovery)
    total = add_up(recoveries, baseline)
    by_job = {job: add_up(recoveries_by_job[job], baseline) for job in sorted(recoveries_by_job)}
    document = {**asdict(total), "recoveries": [asdict(recovery) for recovery in recoveries]}
    counts = read_totals(open_store(context.settings), now).counts(since)
    outcomes = sorted((outcome, cause, count) for (outcome, cause), count in counts.items())
    document["outcomes"] = [dict(zip(("outcome", "cause", "count"), row, strict=True)) for row in outcomes]

    def print_text() -> None:
        _print(total, by_job)
        _print_outcomes(outcomes)

    context.answer("cluster-savings", document, print_text)
