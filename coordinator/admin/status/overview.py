"""Collects the data of the status page, without secrets. What can't be read is listed; the rest is still
shown.

:func:`read_overview` fills one `JobOverview` for each job, in three stages:

1. Read the records of jobs, operations and policies, from the state directory and the cluster's store.
2. Ask the nodes, Slurm, Kubernetes, the repository and the network's probes. Any of them may hang, so each is
   asked in a child process. `collect_with_timeout` returns the answers that came in time, and why the others
   did not ("" if all came).
3. Assess each job's risk and outage, and hide secrets.

Two policy runners may matter. The local one serves this machine's own jobs. The leader is the one runner of a
cluster that serves the jobs on its nodes.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.admin.status import remote_status
from cw_snapshot.coordinator.admin.status.outages import (
    JobAnswers,
    NodeOverview,
    OutageReport,
    assess_outage,
    doubt_of,
    is_recovered_by_us,
    should_run,
)
from cw_snapshot.coordinator.admin.status.recoveries import fold_restores, recovery_text
from cw_snapshot.coordinator.admin.status.risk import (
    JobLoss,
    JobOverview,
    Risk,
    RiskLevel,
    TimelineEvent,
    assess_risk,
    by_urgency,
)
from cw_snapshot.coordinator.admin.status.slurm_fleet import SlurmFacts, note_allocations, read_slurm
from cw_snapshot.coordinator.config.open_repository import repository_name
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.monitor import is_always_on, read_verdict
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.fleet.view import FleetView, combined
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.documents import (
    LocalPolicyState,
    PolicyStateStorage,
    cluster_documents,
)
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, read_stats
from cw_snapshot.coordinator.policy.kubernetes.listing import KubernetesFacts, read_kubernetes
from cw_snapshot.coordinator.policy.kubernetes.view import view_of_pods
from cw_snapshot.coordinator.policy.runner import runner_is_active
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.slurm.view import JobSnapshotStatus, view_of
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.directory import StateDamagedError, read_json
from cw_snapshot.coordinator.records.jobs import running_findings, start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords, unimported_warning
from cw_snapshot.coordinator.records.jobs.local import InvalidNameError, JobRecord
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.leader import current_leader
from cw_snapshot.coordinator.records.operations.shared import SharedOperations
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.records.recovery_history import PastRecovery, read_recoveries
from cw_snapshot.coordinator.records.store.interface import StoreHealth
from cw_snapshot.coordinator.records.store.opening import kubernetes_api, open_shared_store
from cw_snapshot.coordinator.schedulers.node_lines import moves_text
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.procfs import boot_id
from cw_snapshot.storage.catalog.kinds import EntryKind

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdict


_ID_TIME_LENGTH = 16
"""An operation's id begins with its time, in so many characters."""


@dataclass(frozen=True, slots=True)
class StatusOverview:
    """The state of all jobs at one moment, for the status page."""

    host: str
    repository: str
    at: float
    """When the overview was made, in seconds since 1970."""
    runner: bool
    """Whether a policy runner is active."""
    jobs: list[Risk]
    """Each job with the assessment of what a failure would cost it, most urgent first."""
    unread: list[str]
    """A message for each record, node or snapshot that could not be read."""
    prune_failure: str = ""
    outages: list[OutageReport] = field(default_factory=list)
    """The jobs that are down, the longest first."""
    nodes: list[NodeOverview] = field(default_factory=list)
    store: StoreHealth | None = None
    """None if the cluster has no shared store."""
    warnings: list[str] = field(default_factory=list)
    """What endangers the cluster's jobs, each with its fix."""
    series: dict[str, list[TimelineEvent]] = field(default_factory=dict)
    """By name, the recent checkpoints or versions of weights, oldest first. They are no job's."""
    network: NetworkVerdict | None = None
    """None unless probes are always on."""
    recoveries: list[PastRecovery] = field(default_factory=list)
    fleet: FleetView | None = None
    """How many of Slurm's or Kubernetes' jobs are protected. None unless a scheduler has listed its jobs."""


def read_overview(settings: Settings, limit: timedelta, *, snapshots: bool = True) -> StatusOverview:
    """Read the state directory, the cluster's store, the nodes and the repository. Forks: the caller must
    have no threads, and must not have used the store.

    :param limit: how long to wait for each of the last three.
    :param snapshots: False leaves out the repository and the network's probes.
    """
    reader = _OverviewReader(settings, limit).with_records()
    reader.ask_nodes()
    reader.ask_slurm()
    reader.ask_kubernetes()
    if snapshots:
        reader.ask_repository()
        reader.ask_probes()  # last: its answer loads numpy, which starts threads
    return reader.assess()


def _timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


class _OverviewReader:
    """Collects the facts. It holds only data, so that a child process can return it."""

    def __init__(self, settings: Settings, limit: timedelta) -> None:
        self._settings = settings
        self._limit = limit

        # The jobs.
        self._jobs: dict[str, JobOverview] = {}
        self._jobs_to_survey: list[ClusterJob] = []
        """The jobs whose state the nodes must be asked for."""
        self._healable: set[str] = set()
        """The jobs on nodes that nobody has stopped."""
        self._owners: dict[str, str] = {}
        self._take_started_at: dict[str, float] = {}
        """By snapshot id: when its take began, in seconds since 1970. The time in the snapshot's commit is
        later, because that is written after the upload.
        """
        self._slurm_jobs: dict[str, str] = {}
        """By our job's id, the Slurm job that its label names."""

        # The policy runners.
        self._has_local_runner = runner_is_active(settings.state_dir)
        """Whether a policy runner serves this machine's own jobs."""
        self._has_leader = self._has_local_runner
        """Whether the cluster has a leading runner. Without a shared store, that is the local runner."""
        self._leaders_jobs: set[str] = set()
        """The jobs that the leading runner is responsible for."""

        # What the records say of the cluster as a whole (stage 1).
        self._store_health: StoreHealth | None = None
        """None without a shared store."""
        self._in_kubernetes = False
        self._probing = False
        self._prune_failure = ""
        self._recoveries: list[PastRecovery] = []

        # The answers to the `ask_*` methods (stage 2).
        self._nodes: dict[str, NodeOverview] = {}
        self._slurm: SlurmFacts | None = None
        self._pods: FleetView | None = None
        self._series: dict[str, list[TimelineEvent]] = {}
        self._network: NetworkVerdict | None = None

        # The messages of all stages.
        self._read_errors: list[str] = []
        self._warnings: list[str] = []
        self._redactor = Redactor()

    def with_records(self) -> _OverviewReader:
        """Return a reader that has read the records of jobs, operations and policies. A shared store is read
        in a child process: its client's threads would not survive the later forks.
        """
        try:
            if open_shared_store(self._settings) is None:
                return self._read_records()
            readers, failure = remote_status.collect_with_timeout(
                self._limit, lambda: iter([self._read_records()])
            )
            if readers:
                return readers[0]
            self._store_health = StoreHealth(usable=False, summary=failure)
        except CwError as error:
            self._read_errors.append(f"cluster: {remote_status.describe_error(error)}")

        # The cluster's records can't be read. Read this machine's own, as if it had no cluster.
        settings = self._settings
        self._settings = replace(settings, cluster=None)
        self._read_records(on_nodes=False)
        self._settings = settings
        return self

    def _read_records(self, *, on_nodes: bool = True) -> _OverviewReader:
        """Fill this reader from the records, and return it.

        :param on_nodes: whether to include the jobs on a cluster's nodes.
        """
        settings = self._settings
        cluster_store = open_shared_store(self._settings)
        self._store_health = cluster_store.health() if cluster_store else None
        job_records = JobRecords.of(settings)
        local_documents = LocalPolicyState(settings.state_dir)
        leaders_documents = cluster_documents(settings) if self._store_usable else None
        if cluster_store:
            self._has_leader = False
            self._in_kubernetes = kubernetes_api(settings) is not None
            self._warnings += filter(None, [unimported_warning(settings.state_dir)])
            with self._noting_errors("the leading policy runner"):
                self._has_leader = bool(leaders_documents and current_leader(cluster_store))

        self._read_operations()
        jobs_with_operations = filter(None, self._jobs)  # an operation may name no job
        names = {*job_records.index.jobs(), *job_records.index.recent(), *jobs_with_operations}
        active = set[str]()
        if on_nodes:
            with self._noting_errors("jobs on nodes"):
                active = {job.id for job in job_records.cluster.active()}
                names |= active | set(job_records.cluster.recent())
        for name in sorted(name for name in names if self._has_record(job_records, name, on_nodes=on_nodes)):
            job = self._find_or_add_job(name)
            with self._noting_errors(f"job {name}"):
                self._read_job_record(job_records, job, active=name in active)
            with self._noting_errors(f"policy history of {name}"):
                source = leaders_documents if name in self._leaders_jobs else local_documents
                if source:
                    self._read_policy_state(job, source)

        with self._noting_errors("network probes"):
            self._probing = self._store_usable and is_always_on(settings)
        with self._noting_errors("history of recoveries"):
            self._recoveries = read_recoveries(cluster_store) if self._store_usable else []
        with self._noting_errors("history of prunes"):
            self._prune_failure = read_stats(leaders_documents or local_documents, REPOSITORY).message
        return self

    @property
    def _store_usable(self) -> bool:
        return self._store_health is None or self._store_health.usable

    def _read_policy_state(self, job: JobOverview, documents: PolicyStateStorage) -> None:
        job.stats = read_stats(documents, job.id)
        self._take_started_at.setdefault(job.stats.newest, float(job.stats.newest_at))
        job.obstacles = job.stats.obstacles if job.may_run else []
        if job.id in self._healable:
            state = HealingStateStore(documents, boot_id()).load(job.id, Instant.now())
            job.obstacles = [*job.obstacles, *state.obstacles]
            if not state.outage:
                return
            # Another incarnation's outage is over, unless its recovery or migration is unfinished.
            if state.unfinished or state.outage.incarnation == job.incarnation:
                job.outage = state.outage

    def _why_schedule_is_unknown(self, job: JobOverview) -> str:
        """Return what to say in place of "no schedule" if this machine could not see the job's schedule."""
        if job.id in self._leaders_jobs:
            return "" if self._store_usable else "its policy is unknown"
        # A job in pods is scheduled by the runner on the node of its first rank.
        return f"no schedule is known here; the agent on {job.nodes[0]} keeps it" if job.nodes else ""

    def assess(self) -> StatusOverview:
        now = runtime.time()
        risks = []
        outages = []
        for job in self._jobs.values():
            # This stays if the assessment below raises.
            risk = Risk(job, RiskLevel.RISK, ["its records are damaged"])
            with self._noting_errors(f"job {job.id}"):
                runner = self._has_leader if job.id in self._leaders_jobs else self._has_local_runner
                outage = assess_outage(job, self._nodes, runner=runner, store_usable=self._store_usable)
                if outage:
                    job.state = "down"
                    outages.append(outage)
                job.doubt = doubt_of(job, self._nodes, now)
                risk = assess_risk(job, now, runner=runner, schedule_note=self._why_schedule_is_unknown(job))
            risks.append(risk)
        risks.sort(key=by_urgency)
        outages.sort(key=lambda outage: (outage.since or now, outage.job))

        repository = repository_name(self._settings) or ""
        nodes = list(self._nodes.values())
        texts = [*(outage.why for outage in outages), *(node.drained for node in nodes)]
        for entries in self._series.values():
            texts += [entry.text for entry in entries]
        redacted = self._redact(repository, self._prune_failure, *self._read_errors, *texts)
        return StatusOverview(
            host=records.host(),
            repository=redacted[repository],
            at=now,
            runner=self._has_local_runner or self._has_leader,
            jobs=risks,
            unread=[*dict.fromkeys(redacted[text] for text in self._read_errors)],
            prune_failure=redacted[self._prune_failure],
            outages=[replace(outage, why=redacted[outage.why]) for outage in outages],
            nodes=[replace(node, drained=redacted[node.drained]) for node in nodes],
            store=self._store_health,
            warnings=self._warnings,
            series={
                name: [replace(entry, text=redacted[entry.text]) for entry in entries]
                for name, entries in sorted(self._series.items())
            },
            network=self._network,
            recoveries=self._recoveries,
            fleet=combined(self._slurm_fleet(), self._pods),
        )

    def _slurm_fleet(self) -> FleetView | None:
        if self._slurm is None:
            return None
        statuses = [
            JobSnapshotStatus(
                job.id,
                self._slurm_jobs[job.id],
                self._owners[job.id],
                has_snapshot=bool(job.stats.newest if job.snapshots is None else job.newest),
                has_policy=bool(job.stats.policy),
                failure=job.stats.failing.get("take", ""),
                nodes=job.nodes,
            )
            for job in self._jobs.values()
            if job.may_run and self._slurm_jobs.get(job.id)
        ]
        silent = {name for name, node in self._nodes.items() if not node.answers}
        return view_of(
            self._slurm.queue,
            self._slurm.fleet,
            self._slurm.records,
            statuses,
            silent,
            has_runner=self._has_leader,
        )

    @contextmanager
    def _noting_errors(self, what: str) -> Iterator[None]:
        """Catch any exception in the `with` block, list it on the status page as something that could not be
        read, and continue. A damaged record can raise anything.
        """
        try:
            yield
        except Exception as error:
            log_unexpected(error, file_only=True)
            self._read_errors.append(f"{what}: {remote_status.describe_error(error)}")

    def _has_record(self, job_records: JobRecords, name: str, *, on_nodes: bool) -> bool:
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
            self._read_errors.append(f"job {name}: {remote_status.describe_error(error)}")
            return False

    def _find_or_add_job(self, name: str) -> JobOverview:
        """Return a job's overview. A job that has none yet is added to the page."""
        return self._jobs.setdefault(name, JobOverview(name))

    def _read_job_record(self, job_records: JobRecords, job: JobOverview, *, active: bool) -> None:
        """Fill `job` from its record, which is that of a job on nodes or of a job on this machine.

        :param active: whether the cluster lists the job among those that may be running.
        """
        job.state = "unknown"
        record: ClusterJob | JobRecord | None = job_records.on_nodes(job.id)
        if isinstance(record, ClusterJob):
            self._read_state_on_nodes(job_records, job, record, active=active)
        else:
            record = self._read_local_state(job_records, job)

        job.started = _timestamp(record.started)
        job.incarnation = int(record.incarnation)
        job.restored_from = str(record.restored_from)
        self._owners[job.id] = owner_of(record)
        self._slurm_jobs[job.id] = record.labels.get(JOB_LABEL, "")
        job.command = shlex.join(self._redactor.arguments(record.command))
        job.labels = " ".join(
            self._redactor.environment(f"{name}={text}" for name, text in record.labels.items())
        )
        job.findings = start_findings.from_record(record.start_findings)

    def _read_state_on_nodes(
        self, job_records: JobRecords, job: JobOverview, record: ClusterJob, *, active: bool
    ) -> None:
        """Set the state of a job on nodes if its records tell it, or else list the job for `ask_nodes`."""
        job.nodes = [*dict.fromkeys(map(str, record.nodes))]
        job.loss = JobLoss(suspects=job.nodes)  # until its nodes have answered
        job.lease = float(record.lease)
        if is_recovered_by_us(record):
            self._leaders_jobs.add(job.id)
        job.should_run = active and should_run(record)
        if not (record.stopped or record.stop_asked):
            self._healable.add(job.id)

        migration = job_records.cluster.open_migration(job.id)
        if record.stopped:
            job.state = "ended"
        elif migration is None or migration.verdict:  # a migration with a verdict is committed or aborted
            self._jobs_to_survey.append(record)
        elif any(op.runs and op.id == migration.operation for op in job.operations):
            job.state = "moving"
        else:
            self._read_errors.append(
                f"job {job.id}: a migration is unfinished; run `cw-snapshot settle {job.id}`"
            )

    def _read_local_state(self, job_records: JobRecords, job: JobOverview) -> JobRecord:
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

    def _read_operations(self) -> None:
        """Add each operation to its job's timeline: those that the store lists, and this machine's."""
        summaries: dict[str, Mapping[str, Any]] = {}
        with self._noting_errors("operations of other machines"):
            shared = SharedOperations.of(self._settings) if self._store_usable else None
            if shared:
                published = shared.all()
                for operation_id in sorted(published, key=lambda key: published[key]["written"]):
                    summaries[operation_id] = published[operation_id]
        for folder in records.operations_by_age(self._settings.state_dir):
            with self._noting_errors(f"operation {folder.name}"):
                # Without a record it is just starting, or was just deleted.
                if not records.is_node_part(folder.name) and read_json(folder / records.RECORD) is not None:
                    summaries[folder.name] = records.summary(folder) | {"id": folder.name}

        # The sort is stable, so operations with the same time keep the order from above.
        operations = fold_restores(list(summaries.values()))
        operations.sort(key=lambda summary: str(summary["id"])[:_ID_TIME_LENGTH])
        for operation in operations:
            with self._noting_errors(f"operation {operation['id']}"):
                self._add_operation(operation)

    def _add_operation(self, record: Mapping[str, Any]) -> None:
        event = TimelineEvent(
            id=record["id"],
            kind=str(record["kind"]),
            at=_timestamp(record["begun"]),
            outcome=record["standing"],
        )
        if record["pause_seconds"]:
            event.pause = float(record["pause_seconds"])
        if event.kind == "take" and record["snapshot"]:
            self._take_started_at[record["snapshot"]] = event.at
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
            event.seen = int(record["migration"]["bytes"] or 0)
            event.stored = int(record["migration"]["wire_bytes"] or 0)
        elif event.kind == "restore":
            event.text = f"from {record['snapshot']}"
        elif event.kind == "recover":
            event.text = recovery_text(record).replace("->", "→")
        self._find_or_add_job(str(record["job"])).operations.append(event)

    def ask_nodes(self) -> None:
        def survey() -> Iterator[NodeOverview | JobAnswers | str]:
            from cw_snapshot.coordinator.admin.status import cluster_status  # it imports gRPC

            return cluster_status.survey(
                self._settings, self._jobs_to_survey, store_usable=self._store_usable
            )

        if not (self._jobs_to_survey or self._settings.cluster):
            return
        answers, failure = remote_status.collect_with_timeout(self._limit, survey)
        for answer in answers:
            if isinstance(answer, str):
                self._warnings.append(answer)
            elif isinstance(answer, NodeOverview):
                self._nodes[answer.name] = answer
            else:
                job = self._jobs[answer.job]
                answer.apply_to(job)
                job.same_step = answer.same_step
                job.mirror = answer.mirror
                at_start = running_findings.to_json(job.findings)
                job.running_findings = running_findings.since_start(answer.running_findings, at_start)
                self._read_errors += answer.errors
        if failure:
            self._read_errors.insert(0, f"nodes: {failure}")

    def ask_slurm(self) -> None:
        if not (self._settings.cluster and shutil.which("squeue")):
            return
        answers, failure = remote_status.collect_with_timeout(
            self._limit, lambda: iter([read_slurm(self._settings, store_usable=self._store_usable)])
        )
        if failure:
            self._read_errors.append(f"Slurm: {failure}")
        self._slurm = answers[0] if answers else None
        if self._slurm:
            note_allocations(self._nodes, self._slurm.queue)
            self._warnings += self._slurm.fleet.warnings

    def ask_kubernetes(self) -> None:
        def read() -> Iterator[KubernetesFacts | None]:
            api = kubernetes_api(self._settings)
            yield read_kubernetes(api, PodRunDocuments.of(self._settings)) if api else None

        if not (self._in_kubernetes and self._store_usable):
            return
        answers, failure = remote_status.collect_with_timeout(self._limit, read)
        if failure:
            self._read_errors.append(f"Kubernetes: {failure}")
        for facts in filter(None, answers):
            agents = {name for name, node in self._nodes.items() if node.answers}
            self._pods = view_of_pods(facts, agents, runtime.time())
            self._warnings += facts.warnings

    def ask_repository(self) -> None:
        restored_from_by_job = {
            job.id: job.restored_from for job in self._jobs.values() if job.may_run or job.should_run
        }
        listings, failure = remote_status.collect_with_timeout(
            self._limit,
            lambda: remote_status.recent_snapshots(self._settings, restored_from_by_job, self._owners),
        )
        if failure:
            self._read_errors.insert(0, f"repository: {failure}")
        else:
            # The listing is complete, so a job that is not in it has no snapshots. None would mean unknown.
            for job in self._jobs.values():
                job.snapshots = []
        for name, entries, errors in listings:
            self._read_errors += errors
            snapshots = [entry for entry in entries if entry.kind == EntryKind.SNAPSHOT]
            series_entries = [entry for entry in entries if entry.kind != EntryKind.SNAPSHOT]
            if series_entries:
                self._series[name] = series_entries
                # A damaged entry's kind is unknown, so it does not show that this name is a job's too.
                if all(entry.outcome == "damaged" for entry in snapshots):
                    continue
            self._find_or_add_job(name).snapshots = snapshots
            for snapshot in snapshots:
                snapshot.at = self._take_started_at.get(snapshot.id, snapshot.at)

    def ask_probes(self) -> None:
        if self._probing:
            verdicts, failure = remote_status.collect_with_timeout(
                self._limit, lambda: iter([read_verdict(self._settings)])
            )
            self._network = verdicts[0] if verdicts else None
            if failure:
                self._read_errors.append(f"network probes: {failure}")

    def _redact(self, *others: str) -> dict[str, str]:
        """Hide secrets in the commands, labels and messages of all jobs, in place, and return what becomes
        of the extra texts `others`. A secret found in one text, or in our environment, is hidden in all.
        """
        redactor = self._redactor
        jobs = self._jobs.values()
        redactor.learn(os.environ)
        texts = set(others)
        for job in jobs:
            texts.update((job.command, job.labels, job.same_step, job.mirror), job.stats.failing.values())
            texts.update(job.stats.public_failure(task) for task in job.stats.failing)
            texts.update(op.text for op in job.operations)
            texts.update(obstacle.message for obstacle in job.obstacles)
            texts.update(finding.evidence for finding in (*job.findings, *job.running_findings))
        hidden = redactor.hide_known_secrets([redactor.text(text) for text in texts])
        redacted = dict(zip(texts, hidden, strict=True))

        for job in jobs:
            job.mirror = redacted[job.mirror]
            job.command = redacted[job.command]
            job.labels = redacted[job.labels]
            job.same_step = redacted[job.same_step]
            job.findings = [replace(finding, evidence=redacted[finding.evidence]) for finding in job.findings]
            job.running_findings = [
                replace(finding, evidence=redacted[finding.evidence]) for finding in job.running_findings
            ]
            job.obstacles = [
                replace(obstacle, message=redacted[obstacle.message]) for obstacle in job.obstacles
            ]
            job.stats.failing = {task: redacted[job.stats.public_failure(task)] for task in job.stats.failing}
            for operation in job.operations:
                operation.text = redacted[operation.text]
        return redacted
