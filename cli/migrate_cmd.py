"""`cw-snapshot migrate`: move a node's ranks to another node while the job lives."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.progress import TerminalProgress
from cw_snapshot.cli.base.tables import printable, size_text
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.snapshot.findings import label, merge_similar, refusals

if TYPE_CHECKING:
    from cw_snapshot.coordinator.migration.plan import MigrationReport


@command(
    "migrate",
    ExitCode.REFUSED,
    ExitCode.ABORTED,
    ExitCode.NOT_FOUND,
    ExitCode.HARMED,
    meanings={
        ExitCode.REFUSED: "refused; the job runs where it was",
        ExitCode.ABORTED: "aborted; the job runs where it was",
        ExitCode.NOT_FOUND: "no such job or node",
        ExitCode.HARMED: "the job waits for a node, or may be harmed; the message says what to do",
    },
)
@settings_options("max_pause", "trust", "repository")
@click.option("--from", "sources", type=NodeNames(), multiple=True, metavar="A,B", help="The nodes to leave.")
@click.option(
    "--to",
    "destinations",
    type=NodeNames(),
    multiple=True,
    metavar="C,D",
    help="One node for each of --from. Default: idle nodes on which the job has never been.",
)
@click.option("--interface", metavar="NAME", help="The source's interface for the pages (its first).")
@click.option("--plan", is_flag=True, help="Only check the nodes and predict the pause.")
@click.option("--force", is_flag=True, help="Try despite findings about the job, or a long predicted pause.")
@click.option(
    "--or-restart", is_flag=True, help="If the move is refused, stop the job with a take and restore it."
)
@click.option("--gpu", is_flag=True, help="With --or-restart: the job may use GPUs.")
@click.option(
    "--drain", metavar="REASON", help="Afterwards, have the scheduler drain the nodes that were left."
)
@click.option("--settle", is_flag=True, help="Finish a move that was interrupted, one way or the other.")
@click.option(
    "--assume-dead",
    multiple=True,
    metavar="NODE",
    help="With --settle: this unreachable node is off and stays so; may be repeated.",
)
@click.argument("job")
def migrate_command(
    context: CommandContext,
    sources: tuple[list[str], ...],
    destinations: tuple[list[str], ...],
    interface: str | None,
    plan: bool,
    force: bool,
    or_restart: bool,
    gpu: bool,
    drain: str | None,
    settle: bool,
    assume_dead: tuple[str, ...],
    job: str,
) -> None:
    """Move all ranks of JOB off some nodes. It continues at the same step after a short pause.

    Memory is copied while the job runs; only what has changed since then is sent in the pause. The other
    ranks keep their processes and connections. No repository is needed.

    With --or-restart or --drain, the job's scheduler is asked for the new nodes and told about the old ones.
    """
    if (or_restart or drain) and (settle or plan):
        raise UsageError(what="--or-restart and --drain don't go with --plan or --settle")
    if gpu and not or_restart:
        raise UsageError(what="jobs on GPUs can't move alive; --gpu needs --or-restart")
    if settle and (sources or destinations or plan):
        raise UsageError(what="--settle finishes the last move; omit --from, --to and --plan")
    if not settle and assume_dead:
        raise UsageError(what="--assume-dead needs --settle. Ranks of a dead node need `recover`")
    if not settle and not sources:
        raise UsageError(what="name the node to leave with --from NODE")
    old, new = (NodeNames()([n for names in given for n in names]) or [] for given in (sources, destinations))
    store = context.store()
    if (known := store.on_nodes(job)) is None:
        store.find(job)
        raise UsageError(
            what=f"job {job} was started without --nodes; only jobs on a cluster's nodes can move"
        )
    if settle:
        _settle(context, job, assume_dead)
        return
    from cw_snapshot.coordinator.migration.migrate import migrate
    from cw_snapshot.coordinator.migration.plan import MigrationRequest
    from cw_snapshot.coordinator.node.operations.refusals import MigrationRefusedError
    from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor

    site = ClusterExecutor(store, context.settings, [*known.nodes, *new])
    request = MigrationRequest(job, old, new, interface, force)
    with TerminalProgress() as display:
        if or_restart or drain:
            from cw_snapshot.coordinator.recovery.evacuate import EvacuationOptions, evacuate

            report = evacuate(request, EvacuationOptions(or_restart, gpu, drain), site, display)
        else:
            report = migrate(request, site, display, plan_only=plan)
    if not force and plan and (bad := refusals(report.findings)):
        raise MigrationRefusedError(bad)
    for finding in merge_similar(report.findings):
        note(printable(f"{label(finding)}: {finding}"))
    for line in report.notes:
        note(printable(f"note: {line}"))
    if plan:
        context.answer("migrate-plan", report.to_json(), lambda: _print_plan(report))
    else:
        context.emit("migrate", report.to_json(), lambda: _print_report(report))


def _print_plan(report: MigrationReport) -> None:
    click.echo(f"job {report.job} can move with a pause of about {report.predicted_pause_seconds:.1f} s")
    for t in report.trees:
        click.echo(
            f"  tree {t['tree']}: {t['from']} -> {t['to']}, {size_text(t['bytes'])}, of which "
            f"{size_text(t['changing_bytes'])} change; link {size_text(t['link_bytes_per_second'])}/s"
        )


def _print_report(report: MigrationReport) -> None:
    paused = "" if report.pause_seconds is None else f"; it paused for {report.pause_seconds:.2f} s"
    by = f" by way of snapshot {report.snapshot}" if report.snapshot else ""
    click.echo(f"job {report.job} has moved{by}{paused}")
    for t in report.trees:
        line = f"  tree {t['tree']}: {t['from']} -> {t['to']}"
        if "ahead_bytes" in t:
            line += f", {size_text(t['ahead_bytes'])} ahead, {size_text(t['changed_bytes'])} in the pause"
        click.echo(line)


def _settle(context: CommandContext, job: str, assume_dead: tuple[str, ...]) -> None:
    from cw_snapshot.coordinator.cluster.interrupted_migration import settle
    from cw_snapshot.coordinator.migration.migrate import refuse_if_waiting

    jobs = context.store().cluster
    with jobs.lock(job):
        move = jobs.open_migration(job)
        settled = settle(jobs, move, context.cluster(), assume_dead=assume_dead) if move else None
        now = jobs.find(job)
    assert now is not None
    for line in refuse_if_waiting(now, settled) if settled else ():
        note(f"note: {line}")
    verdict = settled.verdict.value if settled else None
    what = {None: "no move is open", "went": "the move went through", "ended": "the move is off"}[verdict]
    text = f"{what}; the nodes of job {job} are {', '.join(dict.fromkeys(now.nodes))}"
    context.emit(
        "migrate-settle", {"job": job, "verdict": verdict, "nodes": now.nodes}, lambda: click.echo(text)
    )
