"""Collects the data of the status page, without secrets. What can't be read is listed; the rest is still
shown.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path

from cw_snapshot.coordinator.inspect import remote_status
from cw_snapshot.coordinator.inspect.risk import (
    JobOverview,
    Risk,
    RiskLevel,
    TimelineEvent,
    assess_risk,
    by_urgency,
)
from cw_snapshot.coordinator.open_repository import repository_name
from cw_snapshot.coordinator.policy.jobs.state import REPOSITORY, read_stats
from cw_snapshot.coordinator.policy.runner import runner_is_active
from cw_snapshot.coordinator.records import operation_records as records
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.local import InvalidNameError, JobRecord
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.redaction import Redactor
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.state import StateDamagedError, read_json
from cw_snapshot.errors import CwError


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


def read_overview(settings: Settings, limit: timedelta) -> StatusOverview:
    """Read the state directory, the nodes and the repository. Forks: the caller must have no threads.

    :param limit: how long to wait for the nodes, and then for the repository.
    """
    return _OverviewReader(settings, limit).read()


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


class _OverviewReader:
    def __init__(self, settings: Settings, limit: timedelta) -> None:
        self._settings, self._limit = settings, limit
        self._store = JobRecords(settings.state_dir)
        self._jobs: dict[str, JobOverview] = {}
        self._on_nodes: list[ClusterJob] = []
        self._owners: dict[str, str] = {}
        self._begun: dict[str, float] = {}
        """By snapshot id: when its take began, in seconds since 1970. The time in the snapshot's commit is
        later, because that is written after the upload.
        """
        self._unread: list[str] = []
        self._redactor = Redactor()

    def read(self) -> StatusOverview:
        state_dir, pruning = self._settings.state_dir, ""
        for folder in records.operations_by_age(state_dir):
            if not records.is_node_part(folder.name):
                with self._noting_errors(f"operation {folder.name}"):
                    self._operation(folder)
        for name in sorted(filter(self._knows, self._names())):
            with self._noting_errors(f"job {name}"):
                self._record(self._job(name))
            with self._noting_errors(f"policy history of {name}"):
                stats = self._job(name).stats = read_stats(state_dir, name)
                self._begun.setdefault(stats.newest, float(stats.newest_at))
        with self._noting_errors("history of prunes"):
            pruning = read_stats(state_dir, REPOSITORY).message
        self._ask_nodes()
        self._ask_repository()
        now, runner, risks = time.time(), runner_is_active(state_dir), []
        for job in self._jobs.values():
            risk = Risk(job, RiskLevel.RISK, ["its records are damaged"])
            with self._noting_errors(f"job {job.id}"):
                risk = assess_risk(job, now, runner=runner)
            risks.append(risk)
        risks.sort(key=by_urgency)
        where, pruning, *unread = self._redact(repository_name(self._settings) or "", pruning, *self._unread)
        return StatusOverview(records.host(), where, now, runner, risks, [*dict.fromkeys(unread)], pruning)

    @contextmanager
    def _noting_errors(self, what: str) -> Iterator[None]:
        """Catch any exception in the `with` block, list it on the status page as something that could not be
        read, and continue. A damaged record can raise anything.
        """
        try:
            yield
        except Exception as error:
            self._unread.append(f"{what}: {remote_status.describe_error(error)}")

    def _names(self) -> set[str]:
        """Return the ids of the jobs that run, have ended recently, or still have an operation record."""
        here, on_nodes = self._store, self._store.cluster
        names = {*here.index.jobs(), *(job.id for job in on_nodes.active()), *filter(None, self._jobs)}
        return names | here.index.recent() | on_nodes.index.recent()

    def _knows(self, name: str) -> bool:
        try:
            return self._store.knows(name) or self._store.cluster.find(name) is not None
        except InvalidNameError:
            return False
        except StateDamagedError:
            return True
        except (CwError, OSError) as error:
            self._unread.append(f"job {name}: {remote_status.describe_error(error)}")
            return False

    def _job(self, name: str) -> JobOverview:
        return self._jobs.setdefault(name, JobOverview(name))

    def _record(self, job: JobOverview) -> None:
        job.state = "unknown"
        record: ClusterJob | JobRecord | None = self._store.on_nodes(job.id)
        if isinstance(record, ClusterJob):
            job.nodes = [*dict.fromkeys(map(str, record.nodes))]
            migration = self._store.cluster.open_migration(job.id)
            if record.stopped:
                job.state = "ended"
            elif migration is None or migration.verdict:
                self._on_nodes.append(record)
            elif any(op.runs and op.id == migration.operation for op in job.operations):
                job.state = "moving"
            else:
                self._unread.append(f"job {job.id}: a migration is unfinished; `cw-snapshot settle {job.id}`")
        else:
            view = self._store.find(job.id)
            record, failed = view.record, view.exit_code and not view.signal
            job.state = "running" if view.runs else "failed" if failed else view.state.value
            with suppress(OSError):
                job.last_seen = Path(record.status if failed else record.log).lstat().st_mtime
        job.started, job.incarnation = _seconds(record.started), int(record.incarnation)
        job.restored_from, self._owners[job.id] = str(record.restored_from), owner_of(record)
        job.command = shlex.join(self._redactor.arguments(record.command))
        job.labels = " ".join(self._redactor.environment(f"{k}={v}" for k, v in record.labels.items()))
        job.findings = start_findings.from_record(record.start_findings)

    def _operation(self, folder: Path) -> None:
        record = read_json(folder / records.RECORD)
        if record is None:  # it is just starting, or was just deleted
            return
        event = TimelineEvent(
            folder.name, str(record["kind"]), _seconds(record["begun"]), records.status_of(record)
        )
        result = record.get("result") or {}
        if result.get("pause_seconds"):
            event.pause = float(result["pause_seconds"])
        if event.kind == "take" and result.get("snapshot"):
            self._begun[result["snapshot"]] = event.at
        if event.runs:
            progress = records.read_progress(folder)
            nodes = progress.get("nodes", {}).values()
            event.text = str(progress.get("phase", ""))
            event.done, event.seen = (sum(int(n[k]) for n in nodes) for k in ("done_bytes", "total_bytes"))
        elif event.outcome == records.DIED:
            event.text = "Its command died. `cw-snapshot doctor` shows what it left behind."
        elif event.failed:
            fix = record.get("fix")
            lines = [record.get("message"), *record.get("evidence", [])[:3], fix and f"Fix: {fix}"]
            event.text = "\n".join(" ".join(line.split()) for line in lines if line)
        elif event.kind == "migrate":
            event.text = ", ".join(f"{tree['from']} → {tree['to']}" for tree in result["trees"])
            event.seen, event.stored = int(result["bytes"] or 0), int(result["wire_bytes"] or 0)
        elif event.kind == "restore":
            event.text = f"from {record.get('snapshot') or result.get('snapshot')}"
        self._job(str(record["job"])).operations.append(event)

    def _ask_nodes(self) -> None:
        if not self._on_nodes:
            return
        found, why = remote_status.collect_with_timeout(
            self._limit, lambda: remote_status.job_states(self._settings, self._on_nodes)
        )
        for name, state, errors in found:
            self._jobs[name].state = state
            self._unread += errors
        if why:
            self._unread.insert(0, f"nodes: {why}")

    def _ask_repository(self) -> None:
        running = {job.id: job.restored_from for job in self._jobs.values() if job.may_run}
        found, why = remote_status.collect_with_timeout(
            self._limit, lambda: remote_status.recent_snapshots(self._settings, running, self._owners)
        )
        if why:
            self._unread.insert(0, f"repository: {why}")
        else:
            for job in self._jobs.values():
                job.snapshots = []
        for name, snapshots, errors in found:
            self._job(name).snapshots = snapshots
            self._unread += errors
            for snapshot in snapshots:
                snapshot.at = self._begun.get(snapshot.id, snapshot.at)

    def _redact(self, *others: str) -> list[str]:
        """Hide secrets in the commands, labels and messages of all jobs, in place, and return the extra texts
        `others` with theirs hidden. A secret found in one text, or in our environment, is hidden in all.
        """
        redactor, jobs = self._redactor, self._jobs.values()
        redactor.learn(os.environ)
        texts = set(others)
        for job in jobs:
            texts.update((job.command, job.labels), job.stats.failing.values())
            texts.update(op.text for op in job.operations)
            texts.update(finding.evidence for finding in job.findings)
        hidden = redactor.hide_known_secrets([redactor.text(text) for text in texts])
        clean = dict(zip(texts, hidden, strict=True))
        for job in jobs:
            job.command, job.labels = clean[job.command], clean[job.labels]
            job.findings = [replace(one, evidence=clean[one.evidence]) for one in job.findings]
            job.stats.failing = {
                # A hook's command line and output may hold anything.
                task: "a hook failed; see the runner's log" if why.startswith("hook ") else clean[why]
                for task, why in job.stats.failing.items()
            }
            for op in job.operations:
                op.text = clean[op.text]
        return [clean[text] for text in others]
