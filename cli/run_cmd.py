"""`cw-snapshot run`: start a job so that it can be snapshotted."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.start_options import print_start_findings, print_start_notes, start_options
from cw_snapshot.coordinator.node.jobs.start import StartRequest, caller_environment, start_job
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.local import JobState
from cw_snapshot.coordinator.records.jobs.termination import wait
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "run",
    ExitCode.REFUSED,
    ExitCode.ABORTED,
    meanings={
        ExitCode.OK: "the job was started; with --wait the job's own status is passed on",
        ExitCode.REFUSED: "refused; nothing was started",
        ExitCode.ABORTED: "with --wait: interrupted; the job runs on",
    },
    context_settings={"allow_interspersed_args": False},
)
@settings_options()
@start_options
@click.option("--interface", help="With --nodes: the network interface that the job uses on each node.")
@click.option(
    "--assume-dead",
    multiple=True,
    metavar="NODE",
    help="Assume that the job is not running on this node, which does not answer; may be repeated.",
)
@click.option(
    "--allow-io-uring",
    is_flag=True,
    help="Let the job use io_uring; a job that does can't be snapshotted.",
)
@click.option("--wait", "wait_for_end", is_flag=True, help="Wait for the job; exit with its status.")
def run_command(
    context: CommandContext,
    request: StartRequest,
    nodes: list[str] | None,
    interface: str | None,
    assume_dead: tuple[str, ...],
    allow_io_uring: bool,
    wait_for_end: bool,
) -> int:
    """Start CMD as a job, in the background, in its own pid, mount and ipc namespaces.

    Its code is not changed. It finds MASTER_ADDR, MASTER_PORT, NNODES and NODE_RANK in its environment, and
    torchrun its PET_ variables. Its output goes to a file: see `cw-snapshot logs`. io_uring is hidden from
    it, so that libraries use epoll instead.

    \b
    cw-snapshot run --job-id llama -- torchrun --nproc-per-node 8 train.py
    """
    store = context.store()
    request = replace(request, allow_io_uring=allow_io_uring)
    environment = caller_environment()
    print_start_notes(request, on_nodes=nodes is not None)
    if nodes is not None:
        store.refuse_if_running(request.job)
        return _on_nodes(
            context, request, environment, nodes, interface, assume_dead, wait_for_end=wait_for_end
        )
    if interface is not None:
        raise UsageError(what="--interface chooses among those of --nodes; give both")
    _refuse_if_on_nodes(context, request.job, assume_dead)
    with audit.action(context.settings, "run", job=request.job):
        record = start_job(store, request, environment)
    print_start_findings(record.id, record.start_findings)
    document = {"job": record.id, "incarnation": record.incarnation, "pid": record.init, "log": record.log}
    document["start_findings"] = record.start_findings
    started = f"{record.id} runs below pid {record.init}, log {record.log}"
    context.emit("run", document, lambda: click.echo(started))
    if not wait_for_end:
        return 0
    try:
        view = wait(store, record.id)
    except KeyboardInterrupt:
        note(f"interrupted; job {record.id} runs on")
        return int(ExitCode.ABORTED)
    note(f"{record.id} {view.describe()}")
    return int(ExitCode.INTERNAL) if view.state is JobState.LOST else view.exit_code or 0


def _refuse_if_on_nodes(context: CommandContext, job: str, assume_dead: tuple[str, ...]) -> None:
    known = context.store().cluster.find(job)
    if known is None:
        return
    if context.settings.cluster is None:
        if known.stopped:
            return
        nodes = ", ".join(known.nodes)
        note(f"note: {job} was a job on {nodes} too; without a cluster file they can't be asked")
    else:
        from cw_snapshot.coordinator.cluster import jobs

        jobs.refuse_if_running(job, known.may_run_on, context.cluster(), assume_dead)


def _on_nodes(
    context: CommandContext,
    request: StartRequest,
    environment: Mapping[str, str],
    nodes: list[str],
    interface: str | None,
    assume_dead: tuple[str, ...],
    *,
    wait_for_end: bool,
) -> int:
    from cw_snapshot.coordinator.cluster import jobs as cluster_jobs
    from cw_snapshot.coordinator.cluster import wait

    cluster = context.cluster()
    jobs = context.store().cluster
    with audit.action(context.settings, "run", job=request.job, nodes=nodes):
        job = cluster_jobs.start(cluster, jobs, request, nodes, environment, interface, assume_dead)
    print_start_findings(job.id, job.start_findings)
    document = {"job": job.id, "incarnation": job.incarnation, "nodes": job.nodes}
    document["start_findings"] = job.start_findings
    context.emit("run", document, lambda: click.echo(f"{job.id} runs on {', '.join(job.nodes)}"))
    if not wait_for_end:
        return 0
    try:
        ended = wait.wait(context.settings.state_dir, job, cluster, note)
    except KeyboardInterrupt:
        note(f"interrupted; job {job.id} runs on")
        return int(ExitCode.ABORTED)
    note(f"{job.id} has ended on all its nodes")
    return ended.exit_code
