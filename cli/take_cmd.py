"""`cw-snapshot take`: take a snapshot of a running job."""

from __future__ import annotations

from functools import partial

import click

from cw_snapshot.cli.command import (
    Context,
    command,
    note,
    settings_options,
    warn_of_conditions,
    warn_of_secrets,
)
from cw_snapshot.cli.notice_options import notice_of, notice_options
from cw_snapshot.cli.progress import TakeDisplay
from cw_snapshot.cli.tables import size_text
from cw_snapshot.cli.take_report import gpu_lines, print_nodes_plan, print_plan, print_report, seconds_text
from cw_snapshot.coordinator.lead.take import TakeRequest, plan_take, take
from cw_snapshot.coordinator.node.preflight import refusals_that_stand
from cw_snapshot.coordinator.node.take_report import TakeReport
from cw_snapshot.coordinator.records.cluster_records import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.jobs import JobNotRunningError, JobState, readable
from cw_snapshot.coordinator.records.operation_records import last_durable
from cw_snapshot.coordinator.resume.notice import Notice, expected_durable, still_runs
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.snapshot.cost.predict import Prediction
from cw_snapshot.snapshot.findings import Finding, together


def _warn(report: TakeReport) -> None:
    for finding in together(report.findings):
        note(f"warning: {finding}")
    for line in report.without_shadow:
        note(f"warning: no shadow could be made, its pages were read during the pause [{line}]")


def pause_warning(predicted: Prediction | None, actual: float | None) -> str:
    """A remark when the pause was far from what was predicted; else empty."""
    if predicted is None or actual is None or actual < 3 * predicted.pause_seconds + 0.1:
        return ""
    return f"the pause was predicted as {seconds_text(predicted.pause_seconds)}; was the machine busy?"


@command(
    "take",
    ExitCode.REFUSED,
    ExitCode.ABORTED,
    ExitCode.LOST,
    ExitCode.NOT_FOUND,
    ExitCode.INTEGRITY,
    ExitCode.UNREACHABLE,
    ExitCode.HARMED,
    meanings={ExitCode.REFUSED: "refused before anything was stopped (also with --plan)"},
)
@settings_options("repository", "max_pause", "threads", "limit_memory", "compression")
@click.option(
    "--pid", type=click.IntRange(min=1), help="Take the tree below this process, which we did not start."
)
@notice_options("Wait for this signal, such as USR1, and only then take.")
@click.option("--stop", "stop_job", is_flag=True, help="Kill the job once its snapshot is durable.")
@click.option("--name", help="A name for the snapshot.")
@click.option("--plan", is_flag=True, help="Only tell what a take would find and cost.")
@click.option(
    "--collapse",
    is_flag=True,
    help="First make huge pages of the job's small ones: seconds of one core per GiB, a shorter pause.",
)
@click.option(
    "--gpu", is_flag=True, help="The job may use NVIDIA GPUs. Not yet tried on a real one; see docs/gpu.md."
)
@click.option(
    "--force",
    is_flag=True,
    help="Try although preflight refuses, but for what would stop this command or the machine.",
)
@click.argument("job", required=False)
def take_command(
    context: Context,
    pid: int | None,
    on_signal: str | None,
    grace: str | None,
    stop_job: bool,
    name: str | None,
    plan: bool,
    collapse: bool,
    gpu: bool,
    force: bool,
    job: str | None,
) -> int:
    """Take a snapshot of JOB while it runs.

    The job pauses for milliseconds; its memory is then read from a copy-on-write shadow while it
    goes on, and stored in the repository. With --pid, JOB is the name that the tree gets; without
    it that is pid-PID.

    With --on-signal the command waits until its node is about to be taken away, and tells before whether
    a snapshot fits into the grace.

    \b
    cw-snapshot take llama
    cw-snapshot take --pid 4711
    cw-snapshot take llama --on-signal USR1 --grace 60s --stop
    """
    notice = notice_of(on_signal, grace)
    if notice and plan:
        raise UsageError(what="--plan waits for nothing; leave out --on-signal")
    store = context.store()
    if pid is not None:
        for view in readable(store.names(), store.find, note):
            if view.state is JobState.RUNNING and view.record.init == pid:  # which `ps` shows
                raise UsageError(what=f"process {pid} is of job {view.record.id}; take that by its name")
        name_of_job, root, record = job or f"pid-{pid}", pid, None
    elif job is not None and (known := ClusterJobs(context.settings.state_dir).named(job, store)) is not None:
        if collapse:
            raise UsageError(what=f"job {job} runs on nodes of a cluster; --collapse needs one that does not")
        if plan:
            return _plan_on_nodes(context, known, force=force, gpu=gpu)
        return _on_nodes(context, known, notice, stop=stop_job, name=name, force=force, gpu=gpu)
    elif job is not None:
        record = store.running(job)
        name_of_job, root = job, record.root_pid
    else:
        raise UsageError(what="name a job, or a process with --pid")
    request = TakeRequest(
        name_of_job, root, record, stop=stop_job, name=name, force=force, collapse=collapse, gpu=gpu
    )
    if plan:
        planned = plan_take(request, context.settings)
        context.answer("take-plan", planned.to_json(), lambda: print_plan(planned))
        return int(ExitCode.REFUSED) if refusals_that_stand(planned.findings, force=force) else 0
    repository = context.repository()
    warn_of_conditions(repository)
    warn_of_secrets(context, repository)
    if notice and not notice.wait(
        lambda: still_runs(root), lambda: expected_durable(request, context.settings)
    ):
        raise JobNotRunningError(job=name_of_job, state="it ended before the notice came")
    with TakeDisplay() as display:
        taking = partial(take, request, store, repository, context.settings, display)
        report = notice.insist(taking) if notice else taking()
    _warn(report)
    if remark := pause_warning(report.predicted, report.pause_seconds):
        note(f"note: {remark}")
    context.emit("take", report.to_json(), lambda: print_report(report))
    return 0


def _plan_on_nodes(context: Context, job: ClusterJob, *, force: bool, gpu: bool) -> int:
    from cw_snapshot.coordinator.lead import cluster_plan
    from cw_snapshot.coordinator.lead.cluster_take import ClusterTakeRequest

    planned = cluster_plan.plan(ClusterTakeRequest(job, gpu=gpu), context.cluster(), context.settings)
    context.answer("take-plan", planned.to_json(), lambda: print_nodes_plan(planned))
    return int(ExitCode.REFUSED) if planned.refused(force=force) else 0


def _on_nodes(
    context: Context,
    job: ClusterJob,
    notice: Notice | None,
    *,
    stop: bool,
    name: str | None,
    force: bool,
    gpu: bool,
) -> int:
    from cw_snapshot.coordinator.lead import cluster_take
    from cw_snapshot.coordinator.lead.cluster_jobs import StillRuns

    request = cluster_take.ClusterTakeRequest(job, stop=stop, name=name, force=force, gpu=gpu)
    url = context.settings.repository or ""
    repository = context.repository()
    warn_of_conditions(repository)
    warn_of_secrets(context, repository)
    taking = partial(
        cluster_take.take, request, context.cluster(), repository, url, context.settings, lambda *_: None
    )
    if notice and not notice.wait(
        StillRuns(job, context.cluster()), lambda: last_durable(context.settings.state_dir, job.id)
    ):
        raise JobNotRunningError(job=job.id, state="it ended before the notice came")
    report = notice.insist(taking) if notice else taking()
    for member, facts in report.node_facts.items():
        for finding in together(map(Finding.from_json, facts["findings"])):
            note(f"warning: {member}: {finding}")
    for remark in report.notes:
        note(f"WARNING: {remark}")

    def text() -> None:
        pause = (
            "was stopped" if report.pause_seconds is None else f"paused {seconds_text(report.pause_seconds)}"
        )
        nodes = "1 node" if len(report.nodes) == 1 else f"{len(report.nodes)} nodes"
        click.echo(f"{report.snapshot}: job {report.job} on {nodes} {pause}")
        for line in gpu_lines(max(report.node_times.values(), key=lambda times: times.get("went", 0.0))):
            click.echo(f"  {line}")
        stats = [facts["stats"] for facts in report.node_facts.values()]
        seen, stored = (size_text(sum(s[key] for s in stats)) for key in ("seen_bytes", "stored_bytes"))
        click.echo(f"  {seen} seen, {stored} stored; durable after {seconds_text(report.durable_seconds)}")

    context.emit("take", report.to_json(), text)
    return 0
