"""`cw-snapshot stop`: stop a job."""

from __future__ import annotations

from datetime import timedelta

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.local import to_json
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError, running_restore
from cw_snapshot.coordinator.settings import parse_duration
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "stop",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    ExitCode.ABORTED,
    meanings={
        ExitCode.REFUSED: "the job is being restored",
        ExitCode.ABORTED: "the job was killed, and has not ended yet; or a node does not answer, and the job "
        "has ended on the others",
    },
)
@settings_options()
@click.option("--grace", metavar="DURATION", help="Time between SIGTERM and SIGKILL (10s).")
@click.option(
    "--assume-dead",
    multiple=True,
    metavar="NODE",
    help="Assume that the job is not running on this unreachable node; may be repeated.",
)
@click.argument("job")
def stop_command(context: CommandContext, grace: str | None, assume_dead: tuple[str, ...], job: str) -> None:
    """Stop JOB: SIGTERM to its root, SIGKILL when it has not ended within the grace time."""
    try:
        limit = deadlines.STOP_GRACE if grace is None else parse_duration(grace)
    except ValueError as error:
        raise UsageError(what=f"--grace: {error}") from error
    context.store()
    with audit.action(context.settings, "stop", job=job):
        _stop(context, job, limit, assume_dead)


def _stop(context: CommandContext, job: str, limit: timedelta, assume_dead: tuple[str, ...]) -> None:
    store = context.store()
    if (operation := running_restore(context.settings.state_dir, job)) is not None:
        raise JobBeingRestoredError(job=job, operation=operation)
    known = store.on_nodes(job)
    search = context.settings.cluster is not None and caller_context.ordinary_uid() is None
    if known is not None or (search and not store.knows(job)):
        from cw_snapshot.coordinator.cluster.cached_snapshots import CachedSnapshots
        from cw_snapshot.coordinator.cluster.jobs import end

        if known is not None:
            known = store.cluster.mark_stop_requested(known)
        trees = end(job, known.nodes if known else [], context.cluster(), limit, assume_dead)
        if known is not None:
            store.cluster.mark_stopped(known)
        if trees or known is not None:
            CachedSnapshots(context.settings, job).job_stopped()
            nodes = [node for node, _ in trees]
            document = {"job": job, "nodes": nodes, "exit_codes": [facts.exit_code for _, facts in trees]}
            on = ", ".join(dict.fromkeys(nodes)) or "nodes that are assumed dead"
            context.emit("stop", document, lambda: click.echo(f"{job} has ended on {on}"))
            return
    if assume_dead:
        raise UsageError(what=f"--assume-dead applies to nodes of a cluster; {job} runs on none")
    view = stop(store, job, limit)
    context.emit("stop", to_json(view), lambda: click.echo(f"{job} {view.describe()}"))
