"""Read what the status page needs from the state directory and the cluster's store."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.admin.status import remote_status
from cw_snapshot.coordinator.admin.status.facts import StatusFacts
from cw_snapshot.coordinator.admin.status.outages import is_recovered_by_us, should_run
from cw_snapshot.coordinator.admin.status.recoveries import fold_restores, recovery_text
from cw_snapshot.coordinator.admin.status.risk import JobLoss, JobOverview, TimelineEvent
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.monitor import is_always_on
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.redaction import program_of
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.documents import (
    HEALING,
    SCHEDULES,
    LocalPolicyState,
    PolicyStateStorage,
    cluster_documents,
)
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, read_stats
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.directory import StateDamagedError, read_json
from cw_snapshot.coordinator.records.fleet_report import read_report
from cw_snapshot.coordinator.records.jobs import running_findings, start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords, unimported_warning
from cw_snapshot.coordinator.records.jobs.local import InvalidNameError, JobRecord
from cw_snapshot.coordinator.records.leader import current_leader
from cw_snapshot.coordinator.records.operations.shared import SharedOperations
from cw_snapshot.coordinator.records.outcome_totals import read_totals
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.records.recovery_history import read_recoveries
from cw_snapshot.coordinator.records.store.interface import StoreHealth
from cw_snapshot.coordinator.records.store.opening import kubernetes_api, open_shared_store, open_store
from cw_snapshot.coordinator.schedulers.node_lines import moves_text
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.procfs import boot_id

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import ListedOperation

_ID_TIME_LENGTH = 16
"""An operation's id begins with its time, in so many characters."""


def read_facts(settings: Settings, limit: timedelta) -> StatusFacts:
    """Read the records of jobs, operations and policies.

    A shared store is read in a child process: its client's threads would not survive the later forks.
    """
    facts = StatusFacts(settings)
    try:
        if open_shared_store(settings) is None:
            return _read_records(facts, settings)
        answers, failure = remote_status.collect_with_timeout(
            limit, lambda: iter([_read_records(facts, settings)])
        )
        if answers:
            return answers[0]
        facts.store_health = StoreHealth(usable=False, summary=failure)
    except CwError as error:
        facts.read_errors.append(f"cluster: {remote_status.describe_error(error)}")

    # The cluster's records can't be read. Read this machine's own, as if it had no cluster.
    return _read_records(facts, replace(settings, cluster=None), on_nodes=False)


def _read_records(facts: StatusFacts, settings: Settings, *, on_nodes: bool = True) -> StatusFacts:
    """Fill `facts` from the records, and return it.

    :param on_nodes: whether to include the jobs on a cluster's nodes.
    """
    cluster_store = open_shared_store(settings)
    facts.store_health = cluster_store.health() if cluster_store else None
    job_records = JobRecords.of(settings)
    local_documents = LocalPolicyState(settings.state_dir)
    leaders_documents = cluster_documents(settings) if facts.store_usable else None
    if cluster_store:
        facts.has_leader = False
        facts.in_kubernetes = kubernetes_api(settings) is not None
        facts.warnings += filter(None, [unimported_warning(settings.state_dir)])
        with facts.noting_errors("the leading policy runner"):
            facts.has_leader = bool(leaders_documents and current_leader(cluster_store))

    # The order matters. Operations add their jobs to `facts.jobs`. A job's record may then put the job into
    # `facts.leaders_jobs` and `facts.healable`, which decide what policy state is read for it.
    _read_operations(facts, settings)
    names, active = _job_names(facts, job_records, on_nodes=on_nodes)
    with job_records.cluster.reading_ahead(names) if on_nodes else nullcontext():
        names = [name for name in names if _has_record(facts, job_records, name, on_nodes=on_nodes)]
        for name in names:
            with facts.noting_errors(f"job {name}"):
                _read_job_record(facts, job_records, facts.find_or_add_job(name), active=name in active)
    _read_policy_states(facts, [name for name in names if name not in facts.leaders_jobs], local_documents)
    if leaders_documents:
        _read_policy_states(facts, sorted(facts.leaders_jobs), leaders_documents)

    with facts.noting_errors("network probes"):
        facts.probing = facts.store_usable and is_always_on(settings)
    with facts.noting_errors("history of recoveries"):
        facts.recoveries = read_recoveries(open_store(settings)) if facts.store_usable else []
    if cluster_store and facts.store_usable:
        with facts.noting_errors("outcomes of unchanged jobs"):
            facts.setbacks = read_totals(cluster_store, runtime.time()).setbacks
    with facts.noting_errors("budgets"):
        facts.report = read_report(open_store(settings)) if facts.store_usable else facts.report
    with facts.noting_errors("history of prunes"):
        facts.prune_failure = read_stats(leaders_documents or local_documents, REPOSITORY).message
    return facts


def _job_names(facts: StatusFacts, job_records: JobRecords, *, on_nodes: bool) -> tuple[list[str], set[str]]:
    """Return the jobs whose records are to be looked for, and the jobs that may be running on nodes."""
    jobs_with_operations = filter(None, facts.jobs)  # an operation may name no job
    names = {*job_records.index.jobs(), *job_records.index.recent(), *jobs_with_operations}
    active = set[str]()
    if on_nodes:
        with facts.noting_errors("jobs on nodes"):
            active = {job.id for job in job_records.cluster.active()}
            names |= active | set(job_records.cluster.recent())
    return sorted(names), active


def _has_record(facts: StatusFacts, job_records: JobRecords, name: str, *, on_nodes: bool) -> bool:
    """Return whether a job has a record. A damaged record counts, so that the page reports it."""
    try:
        return job_records.knows(name) or (on_nodes and job_records.cluster.find(name) is not None)
    except InvalidNameError as error:
        log_dropped(error)
        return False
    except StateDamagedError as error:
        log_dropped(error)
        return True
    except (CwError, OSError) as error:
        facts.read_errors.append(f"job {name}: {remote_status.describe_error(error)}")
        return False


def _read_job_record(facts: StatusFacts, job_records: JobRecords, job: JobOverview, *, active: bool) -> None:
    """Fill `job` from its record, which is that of a job on nodes or of a job on this machine.

    :param active: whether the cluster lists the job among those that may be running.
    """
    job.state = "unknown"
    record: ClusterJob | JobRecord | None = job_records.on_nodes(job.id)
    if isinstance(record, ClusterJob):
        _read_state_on_nodes(facts, job_records, job, record, active=active)
    else:
        record = _read_local_state(job_records, job)

    job.started = _timestamp(record.started)
    job.incarnation = int(record.incarnation)
    job.restored_from = str(record.restored_from)
    facts.owners[job.id] = owner_of(record)
    job.slurm_job = record.labels.get(JOB_LABEL, "")
    facts.redactor.arguments(record.command)  # to learn the secrets that other texts may repeat
    job.command = program_of(record.command)
    job.labels = " ".join(
        facts.redactor.environment(f"{name}={text}" for name, text in record.labels.items())
    )
    job.findings = start_findings.from_record(record.start_findings)


def _read_state_on_nodes(
    facts: StatusFacts, job_records: JobRecords, job: JobOverview, record: ClusterJob, *, active: bool
) -> None:
    """Set the state of a job on nodes if its records tell it, or else list the job for `ask_nodes`."""
    job.nodes = [*dict.fromkeys(map(str, record.nodes))]
    job.loss = JobLoss(suspects=job.nodes)  # until its nodes have answered
    job.lease = float(record.lease)
    if is_recovered_by_us(record):
        facts.leaders_jobs.add(job.id)
    job.should_run = active and should_run(record)
    if not (record.stopped or record.stop_asked):
        facts.healable.add(job.id)

    migration = job_records.cluster.open_migration(job.id)
    if record.stopped:
        job.state = "ended"
    elif migration is None or migration.verdict:  # a migration with a verdict is committed or aborted
        facts.jobs_to_survey.append(record)
    elif any(op.runs and op.id == migration.operation for op in job.operations):
        job.state = "moving"
    else:
        facts.read_errors.append(
            f"job {job.id}: a migration is unfinished; run `cw-snapshot settle {job.id}`"
        )


def _read_local_state(job_records: JobRecords, job: JobOverview) -> JobRecord:
    """Set the state of a job on this machine, and return its record."""
    view = job_records.find(job.id)
    record = view.record
    failed = view.exit_code and not view.signal
    job.state = "failed" if failed else view.state.value
    if view.runs:
        job.state = "running"
        findings = running_findings.of_tree(view.record)
        job.running_findings = running_findings.since_start(findings, record.start_findings)
    with dropping(OSError):
        job.last_seen = Path(record.status if failed else record.log).lstat().st_mtime
    return record


def _read_policy_states(facts: StatusFacts, names: list[str], documents: PolicyStateStorage) -> None:
    healable = facts.healable.intersection(names)
    with documents.reading_ahead(SCHEDULES, names), documents.reading_ahead(HEALING, healable):
        for name in names:
            with facts.noting_errors(f"policy history of {name}"):
                _read_policy_state(facts, facts.jobs[name], documents)


def _read_policy_state(facts: StatusFacts, job: JobOverview, documents: PolicyStateStorage) -> None:
    job.stats = read_stats(documents, job.id)
    facts.take_started_at.setdefault(job.stats.newest, float(job.stats.newest_at))
    job.obstacles = job.stats.obstacles if job.may_run else []
    if job.id in facts.healable:
        state = HealingStateStore(documents, boot_id()).load(job.id, Instant.now())
        job.obstacles = [*job.obstacles, *state.obstacles]
        if not state.outage:
            return
        # Another incarnation's outage is over, unless its recovery or migration is unfinished.
        if state.unfinished or state.outage.incarnation == job.incarnation:
            job.outage = state.outage


def _read_operations(facts: StatusFacts, settings: Settings) -> None:
    """Add each operation to its job's timeline: those that the store lists, and this machine's."""
    summaries: dict[str, ListedOperation] = {}
    with facts.noting_errors("operations of other machines"):
        shared = SharedOperations.of(settings) if facts.store_usable else None
        if shared:
            published = shared.all()
            for operation_id in sorted(published, key=lambda key: published[key]["written"]):
                summaries[operation_id] = published[operation_id]
    for folder in records.operations_by_age(settings.state_dir):
        with facts.noting_errors(f"operation {folder.name}"):
            # Without a record it is just starting, or was just deleted.
            if not records.is_node_part(folder.name) and read_json(folder / records.RECORD) is not None:
                summaries[folder.name] = records.summary(folder) | {"id": folder.name}

    # The sort is stable, so operations with the same time keep the order from above.
    operations = fold_restores(list(summaries.values()))
    operations.sort(key=lambda summary: str(summary["id"])[:_ID_TIME_LENGTH])
    for operation in operations:
        with facts.noting_errors(f"operation {operation['id']}"):
            _add_operation(facts, operation)


def _add_operation(facts: StatusFacts, record: ListedOperation) -> None:
    event = TimelineEvent(
        id=record["id"],
        kind=str(record["kind"]),
        at=_timestamp(record["begun"]),
        outcome=record["standing"],
    )
    if record["pause_seconds"]:
        event.pause = float(record["pause_seconds"])
    if event.kind == "take" and record["snapshot"]:
        facts.take_started_at[record["snapshot"]] = event.at
    if event.runs:
        nodes = record["progress"].values()
        event.text = str(record["phase"])
        event.done = sum(int(node["done_bytes"]) for node in nodes)
        event.seen = sum(int(node["total_bytes"]) for node in nodes)
    elif event.outcome == records.DIED:
        event.text = "The operation's command died. `cw-snapshot doctor` shows what was left behind."
    elif event.failed:
        fix = record.get("fix")
        lines = [record.get("message"), *record.get("evidence", [])[:3]]
        if fix:
            lines.append(f"Fix: {fix}")
        event.text = "\n".join(" ".join(line.split()) for line in lines if line)
    elif event.kind == "migrate":
        event.text = moves_text(record["moves"], "→")
        assert record["migration"] is not None
        event.seen = int(record["migration"]["bytes"] or 0)
        event.stored = int(record["migration"]["wire_bytes"] or 0)
    elif event.kind == "restore":
        event.text = f"from {record['snapshot']}"
    elif event.kind == "recover":
        event.text = recovery_text(record).replace("->", "→")
    facts.find_or_add_job(str(record["job"])).operations.append(event)


def _timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
