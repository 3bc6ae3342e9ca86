"""`cw-snapshot gpu-back`: give a job its GPUs back when nobody else does."""

from __future__ import annotations

from contextlib import nullcontext

import click

from cw_snapshot.cli.command import Context, command, settings_options
from cw_snapshot.coordinator.node.leftovers import recover_dead_operations
from cw_snapshot.coordinator.state import exclusive
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.snapshot import gpu_rescue
from cw_snapshot.snapshot.kernel import tree


@command(
    "gpu-back",
    ExitCode.REFUSED,
    ExitCode.ABORTED,
    ExitCode.NOT_FOUND,
    ExitCode.HARMED,
    meanings={
        ExitCode.OK: "all processes of the job that use CUDA go on",
        ExitCode.REFUSED: "a take is under way, or its helper is at work",
        ExitCode.ABORTED: "interrupted; what had begun goes on without this command",
        ExitCode.HARMED: "the GPU memory of a process could not be brought back",
    },
)
@settings_options()
@click.option("--pid", type=click.IntRange(min=1), help="Of the tree below this process.")
@click.argument("job", required=False)
def gpu_back_command(context: Context, pid: int | None, job: str | None) -> None:
    """Let JOB go on with its GPU memory, when a take has left it stopped or waiting for its GPUs.

    That takes somebody who kills both the take and its helper `cw-gpu`; else the helper does it. Of a job on
    several nodes name the tree on each of them with --pid.

    \b
    cw-snapshot gpu-back llama
    """
    if (pid is None) == (job is None):
        raise UsageError(what="name a job, or a process with --pid")
    store = context.store()
    root = pid or store.running(job or "").root_pid
    with exclusive(store.lock_path(job), job) if job else nullcontext():
        recover_dead_operations()
        pids = gpu_rescue.bring_back(tree.find(root))
    text = f"with their GPU memory: pid {', '.join(map(str, pids))}" if pids else "no process of it uses CUDA"
    context.emit("gpu-back", {"pids": pids}, lambda: click.echo(text))
