"""`cw-snapshot run`: start a job so that it can be snapshotted."""

from __future__ import annotations

from dataclasses import replace

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.nodes_option import all_nodes
from cw_snapshot.cli.base.start_options import print_start_findings, print_start_notes, start_options
from cw_snapshot.coordinator.node.jobs.start import StartRequest
from cw_snapshot.coordinator.operations.jobs.lookup import job_on
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "run",
    ExitCode.REFUSED,
    ExitCode.ABORTED,
    ExitCode.UNREACHABLE,
    meanings={
        ExitCode.OK: "the job was started; with --wait the job's own status is passed on",
        ExitCode.REFUSED: "refused; nothing was started",
        ExitCode.ABORTED: "with --wait: interrupted; the job keeps running",
    },
    context_settings={"allow_interspersed_args": False},
)
@settings_options("cluster")
@start_options
@click.option("--interface", help="With --nodes: the network interface that the job uses on each node.")
@click.option(
    "--assume-dead",
    multiple=True,
    callback=all_nodes,
    metavar="NODE",
    help="Assume that the job is not running on this node, which does not answer; may be repeated.",
)
@click.option(
    "--allow-io-uring",
    is_flag=True,
    help="Let the job use io_uring; a job that uses it can't be snapshotted.",
)
@click.option("--wait", "wait_for_end", is_flag=True, help="Wait for the job, and exit with its status.")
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

    The job's code is not changed. Its environment gets MASTER_ADDR, MASTER_PORT, NNODES, NODE_RANK and
    torchrun's PET_ variables. Its output goes to a file: see `cw-snapshot logs`. io_uring is hidden from the
    job, so that libraries use epoll instead.

    \b
    cw-snapshot run --job-id llama -- torchrun --nproc-per-node 8 train.py
    """
    job = job_on(request.job, nodes, context.job_environment())
    request = replace(request, allow_io_uring=allow_io_uring)
    print_start_notes(request, on_nodes=nodes is not None)
    if nodes is None and interface is not None:
        raise UsageError(what="--interface applies to the nodes of a cluster; give --nodes too")
    job.refuse_if_id_in_use(assume_dead)
    start_report = job.start(request, interface, assume_dead)
    print_start_findings(job.id, start_report.document["start_findings"])
    if nodes:
        from cw_snapshot.coordinator.schedulers.membership import after_placement

        # This warns of drained nodes, and publishes the cluster's list of nodes if nobody has yet.
        after_placement(context.settings, nodes)
    context.emit("run", start_report.document, lambda: click.echo(start_report.text))
    if not wait_for_end:
        return 0
    try:
        end_report = job.wait()
    except KeyboardInterrupt:
        note(f"interrupted; job {job.id} runs on")
        return int(ExitCode.ABORTED)
    note(end_report.text)
    return end_report.exit_code
