"""`cw-snapshot ps`: list jobs.

There are two kinds of jobs. A job of this machine is a `JobView`: its record and its present state. A job on
nodes is a `ClusterJob`, which is only a record, so its nodes are asked for its state. Each kind has an index
of the jobs that may be running; without --all, only those are read.

The command works in this order:

1. It reads the records, and asks the nodes (`ps_nodes.py`).
2. It corrects the indexes: a job on nodes that has ended is removed, and with --all, missing jobs are added.
3. It finds out which jobs are *down* because they have lost nodes, and for each job with --same-step, whether
   a recovery would now lose no step (docs/guides/same-step.md).
4. It prints the table on stdout. The functions `_note_*` then print remarks on stderr.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from cw_snapshot._text import first_names
from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options, warn
from cw_snapshot.cli.base.tables import print_job_table, printable, truncate
from cw_snapshot.cli.ps_nodes import ListedJobAnswers, ask_nodes, down_jobs, newest_record, same_step_states
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs import lost_work, running_findings, start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobState, JobView, read_records, to_json
from cw_snapshot.coordinator.schedulers.host_lists import nodes_in_order
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.hook_states import Readiness

_HEADS = ("JOB", "STATE", "INCARNATION", "PID OR NODES", "PROCESSES", "STARTED", "COMMAND")
_LONGEST_COMMAND = 200
_NAMED_JOBS = 5
_FINAL_STATES = ("ended", "lost")


def _processes(view: JobView) -> str:
    if view.state is not JobState.RUNNING:
        return "-"
    try:
        return str(len(tree.find(view.record.root_pid).members))
    except (ProcessGoneError, tree.TreeGoneError):
        return "-"


def _local_row(view: JobView) -> tuple[str, ...]:
    record = view.record
    return (
        record.id,
        view.describe(),
        str(record.incarnation),
        str(record.init) if view.state is JobState.RUNNING else "-",
        _processes(view),
        record.started,
        truncate(" ".join(" ".join(record.command).split()), _LONGEST_COMMAND),
    )


def _cluster_rows(jobs: list[ClusterJob], states: dict[str, str]) -> list[tuple[str, ...]]:
    return [
        (
            job.id,
            states[job.id],
            str(job.incarnation),
            nodes_in_order(job.nodes),
            "-",
            job.started,
            truncate(" ".join(" ".join(job.command).split()), _LONGEST_COMMAND),
        )
        for job in jobs
    ]


def _scheduler_names(
    context: CommandContext, jobs: list[JobRecord | ClusterJob], *, store_usable: bool
) -> list[str]:
    """Return the scheduler's name of each unchanged job, and "" for any other."""
    from cw_snapshot.coordinator.records.names.advice import slurm_name_in

    titles = {}
    if store_usable and any(RUN_LABEL in job.labels for job in jobs):
        from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments  # slow to import

        with suppress(CwError):  # the ids are shown then
            runs = PodRunDocuments.of(context.settings).runs()
            titles = {job: record.run.title for record in runs for job in record.abandoned}
            titles |= {record.job: record.run.title for record in runs}
    return [slurm_name_in(job.labels) or titles.get(job.id, "") for job in jobs]


def _same_step_fields(state: Readiness | None) -> dict[str, Any]:
    return {
        "same_step": state.verdict if state else None,
        "skippable_steps": state.skippable_steps if state else None,
        "steps_since_take": state.steps_since_take if state else None,
        "tolerant_proof": state.tolerant if state else None,
        "mirror": asdict(state.mirror) if state and state.mirror else None,
    }


def _note_same_step(job: str, state: Readiness) -> None:
    """Say whether a recovery would lose no step now (the verdict `ready`), and how certain that is.

    The facts come from the *hook*, our code in each rank. A job that is ready may still lack some:

    - `steps_since_take` is None before the first take.
    - `tolerant` is None if the hook is too old to compare recomputed values within a tolerance.
    """
    note(printable(f"same-step recovery of job {job}: {state.verdict}"))
    if state.mirror and not state.blames_mirror:
        note(printable(f"  mirror: {state.mirror.summary()}"))
    if state.steps_since_take is not None:
        steps = f"{state.skippable_steps} of the {state.steps_since_take} steps"
        note(f"  a recovery could skip {steps} since the last take")
    elif state.skippable_steps is not None:
        note("  this holds once the job has a snapshot from after its first step")
    if state.tolerant:
        note("  the job was seen not to be deterministic: recomputed values are compared within a tolerance")
    elif state.tolerant is None and state.skippable_steps is not None:
        note(
            "  unless its kernels are deterministic, a death may be a rollback: its hook is of an older "
            "release. Start the job anew"
        )


def _note_job(job: JobRecord | ClusterJob, findings: list[Finding]) -> None:
    """Say what --gpu has chosen for a job, and warn of the findings at its start and since."""
    at_start = job.start_findings
    later = running_findings.to_json(running_findings.since_start(findings, at_start))
    for line in [*choice.describe(job.id, job.labels), *start_findings.warnings(job.id, [*at_start, *later])]:
        note(printable(line))


def _noted_fields(job: JobRecord | ClusterJob, findings: list[Finding]) -> dict[str, Any]:
    return {"running_findings": running_findings.to_json(findings), "gpu": choice.to_json(job.labels)}


def _read_jobs(store: JobRecords, *, everything: bool) -> tuple[list[JobView], list[ClusterJob]]:
    """Return this machine's jobs, and those on nodes."""
    cluster_store = store.cluster
    if not everything:
        return store.all_running(note), cluster_store.active(note)
    views = list(read_records(store.names(), store.find, note))
    names = cluster_store.names()
    with cluster_store.reading_ahead(names):
        return views, [job for job in read_records(names, cluster_store.find, note) if job]


def _store_outage(store: ClusterJobStore, job_ids: list[str]) -> CwError | None:
    """Return why the list of jobs, or one of these jobs, had to be read from this machine's copy instead of
    the cluster store. None if the store has answered.
    """
    list_of_jobs = ""
    for key in (list_of_jobs, *job_ids):
        error = store.outage(key)
        if error:
            return error
    return None


@command("ps")
@settings_options("cluster")
@click.option("--all", "-a", "everything", is_flag=True, help="Include jobs that have ended.")
def ps_command(context: CommandContext, everything: bool) -> None:
    """List the jobs on this node, and the jobs that were started on cluster nodes.

    This command shows only jobs. `cluster status` also shows the nodes, the spares, and how much work is at
    risk in each job.

    Warnings follow the table, on stderr. They come from the checks that run when a job starts, and from later
    checks. A warning also appears if a job would lose its lease when one more witness fails. A line for each
    GPU job says what `--gpu` has chosen, and why.
    """
    store = context.store()
    cluster_store = store.cluster
    views, records = _read_jobs(store, everything=everything)
    indexed_ids = cluster_store.listed()
    local_findings = {view.record.id: running_findings.of_view(view) for view in views}
    answers_by_job, cluster = ask_nodes(context, cluster_store, records, indexed_ids)
    states = {job: answers.state for job, answers in answers_by_job.items()}

    if everything:
        # --all has read every record, so use it to repair the lists of running jobs. They may lack what
        # another machine has started.
        store.index.add_missing(view.record.id for view in views if view.runs)
        running = {job for job, state in states.items() if state in ("running", "partial")}
        cluster_store.list_again(running - indexed_ids)

    asked = {job for job, answers in answers_by_job.items() if answers.was_asked}
    with cluster_store.reading_ahead(asked):
        records = [newest_record(cluster_store, job, answers_by_job[job.id]) for job in records]
    cluster_jobs = [job for job in records if everything or states[job.id] not in _FINAL_STATES]
    store_outage = _store_outage(cluster_store, list(states))
    cause_by_down_job = down_jobs(
        context, cluster, answers_by_job, indexed_ids, store_usable=store_outage is None
    )
    same_step = same_step_states(cluster, cluster_jobs, states)

    live_jobs = [job for job in cluster_jobs if states[job.id] not in _FINAL_STATES]

    def text() -> None:
        rows = [
            *map(_local_row, views),
            *_cluster_rows(cluster_jobs, states | dict.fromkeys(cause_by_down_job, "down")),
        ]
        shown_jobs: list[JobRecord | ClusterJob] = [*(view.record for view in views), *cluster_jobs]
        print_job_table(
            _HEADS, rows, _scheduler_names(context, shown_jobs, store_usable=store_outage is None)
        )
        for record in (view.record for view in views if view.runs):
            _note_job(record, local_findings[record.id])
        for job in live_jobs:
            _note_job(job, answers_by_job[job.id].findings)
        for name, state in same_step.items():
            _note_same_step(name, state)

    described_jobs = cluster_jobs if context.wants_document else []
    context.answer(
        "ps",
        {
            "jobs": [
                to_json(view) | _noted_fields(view.record, local_findings.get(view.record.id, []))
                for view in views
            ],
            "cluster_jobs": [
                {**asdict(job), "state": states[job.id], "down": cause_by_down_job.get(job.id)}
                | _same_step_fields(same_step.get(job.id))
                | _noted_fields(job, answers_by_job[job.id].findings)
                for job in described_jobs
            ],
        },
        text,
    )
    _note_problems(cluster, store_outage, live_jobs)
    _note_states(cause_by_down_job, answers_by_job)
    _note_failures(store, views, answers_by_job)


def _note_failures(
    store: JobRecords, views: list[JobView], answers_by_job: dict[str, ListedJobAnswers]
) -> None:
    """Say which jobs have failed after a restore, while they repeated the work since their snapshot.
    That includes jobs that have just ended, which the table shows only with --all.
    """
    unlisted = store.index.recent() - {view.record.id for view in views}
    just_ended = [view for view in read_records(unlisted, store.find) if lost_work.has_just_ended(view)]
    failures = {view.record.id: lost_work.findings(view) for view in (*views, *just_ended)}
    failures |= {
        job: answer.findings for job, answer in answers_by_job.items() if answer.state in _FINAL_STATES
    }
    for job, findings in failures.items():
        for line in start_findings.warnings(job, running_findings.to_json(findings)):
            note(printable(line))


def _note_problems(
    cluster: Cluster | None, store_outage: CwError | None, live_jobs: list[ClusterJob]
) -> None:
    """Say on stderr whether the table is out of date, and which leases are short of witnesses."""
    if store_outage:
        note(
            printable(f"note: jobs on nodes are listed from this machine's last copy. {store_outage.message}")
        )
    if cluster:
        from cw_snapshot.coordinator.diagnostics.witness_health import witness_warnings

        with suppress(CwError):  # the note below says why the cluster can't be asked
            for line in witness_warnings(live_jobs, cluster):
                warn(printable(line))


def _note_states(cause_by_down_job: dict[str, str], answers_by_job: dict[str, ListedJobAnswers]) -> None:
    """Say on stderr why jobs are down, and why the state of other jobs is unknown."""
    for job, cause in cause_by_down_job.items():
        note(printable(f"note: job {job} is down: {cause}."))
        note(printable(f"  `cw-snapshot recover {job} --plan` shows how the job would come back."))
    if cause_by_down_job:
        note("note: `cw-snapshot cluster status` shows whether a policy is already recovering a job")
    jobs_by_reason: dict[str, list[str]] = {}
    for job in sorted(answers_by_job.keys() - cause_by_down_job.keys()):
        for reason in answers_by_job[job].errors:
            jobs_by_reason.setdefault(reason, []).append(job)
    lines = (
        f"the state of job {first_names(jobs, _NAMED_JOBS)} is unknown. {reason}"
        for reason, jobs in sorted(jobs_by_reason.items())
    )
    for line in merge_lines(lines):
        note(f"note: {line}")
