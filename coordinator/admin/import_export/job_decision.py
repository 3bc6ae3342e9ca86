"""Decides which record of a job an import or export leaves in its target. Writes nothing.

Either side's record of a job may be out of date, so the nodes are asked which trees really run:

    kept      the target's record fits the nodes best, and stays
    copied    the source's record fits best. If none fits, an export still copies the store's
    rebuilt   none fits, so an import makes one from the nodes' answers and an old record or a snapshot
    failed    no fitting record can be found or made, or an error occurred

A rebuilt record gets a mark in the store, so that a later import of the original record replaces it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TypedDict

from cw_snapshot.coordinator.admin.import_export.choice import RecordedJob, best_record, relocated
from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import recovery_sources
from cw_snapshot.coordinator.cluster.jobs import describe_nodes_patiently
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey, survey_nodes
from cw_snapshot.coordinator.cluster.loss.trees import reconstruct_job
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.cluster_record import UNMOVED_FIELDS, document_of
from cw_snapshot.coordinator.records.jobs.storage.shared import REBUILT_MARKS
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode

COPIED = "copied"
REBUILT = "rebuilt"
KEPT = "kept"


class NoFittingRecordError(CwError):
    """Job {job} runs on {nodes}, but no job record or snapshot on this machine matches the running job.

    Fix: run `cw-snapshot cluster import` on the machine that last started, restored or migrated the job. If
    that machine is gone, the job keeps running, but can't be taken any more. You can still end the job with
    `cw-snapshot stop {job}`.
    """

    code = "no-fitting-record"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class JobTransferDecision:
    record: RecordedJob
    """The record that the target should have."""
    action: str
    detail: str
    runs: bool
    """Whether any tree of the job runs."""


@dataclass
class JobTransferDecider:
    """Compares the store's record of a job, and this machine's, with what the nodes say."""

    settings: Settings
    cluster: Cluster
    shared_store: ClusterStore
    shared_jobs: ClusterJobStore
    local_jobs: ClusterJobStore
    importing: bool

    @cached_property
    def running_by_node(self) -> dict[str, set[str]]:
        """The jobs that run on each node that answers."""
        answers, _ = describe_nodes_patiently("", self.cluster)
        return {
            node: set(answer.running_jobs)
            for node, answer in answers.items()
            if not isinstance(answer, CwError)
        }

    def decide(self, job: str) -> JobTransferDecision | None:
        """Compare a job's records with the nodes. Return None if it has no record and no running tree."""
        stored = _read(self.shared_jobs, job)
        local = _read(self.local_jobs, job)
        error = self.shared_jobs.outage(job)
        if error:
            raise error
        records = [record for record in (stored, local) if record]
        survey = self._survey(job, records)
        trees = sorted(survey.seen, key=lambda tree: tree.tree)
        runs_on = [tree.node for tree in trees if tree.runs]
        if not (records or runs_on):
            return None

        best, action = self._choose_record(job, stored, local, survey)
        if best is None:
            raise NoFittingRecordError(job=job, nodes=nodes_text(runs_on) or "other nodes")
        target_record = stored if self.importing else local
        if best == target_record:
            action = KEPT
        return JobTransferDecision(best, action, _detail(best, runs_on, survey.awake), runs=bool(runs_on))

    def _choose_record(
        self, job: str, stored: RecordedJob | None, local: RecordedJob | None, survey: NodeSurvey
    ) -> tuple[RecordedJob | None, str]:
        """Return the record that the target should have, and whether it is `COPIED` or `REBUILT`."""
        fitting = self._best_record(stored, local, survey)
        if fitting is not None:
            return fitting, COPIED
        if self.importing:
            outdated = [record for record in (stored, local) if record]
            return self._rebuild(job, outdated, survey), REBUILT
        return stored, COPIED  # an export copies even an outdated record: the store had no better one

    def _best_record(
        self, stored: RecordedJob | None, local: RecordedJob | None, survey: NodeSurvey
    ) -> RecordedJob | None:
        """Return the record that fits the nodes. One that a command has written beats a rebuilt one."""
        is_rebuilt = stored and local and self._is_rebuilt(stored.job)
        if local and is_rebuilt:
            fitting = best_record([local], survey.seen, survey.awake)
            if fitting:
                return fitting
        return best_record([record for record in (stored, local) if record], survey.seen, survey.awake)

    def _survey(self, job: str, records: list[RecordedJob]) -> NodeSurvey:
        """Ask the nodes that the records name, and those that run the job."""
        recorded_nodes: set[str] = set()
        for record in records:
            if record.migration:
                recorded_nodes.update(record.migration.nodes)
            recorded_nodes.update(record.job.may_run_on)
        nodes_to_ask = [
            node for node, jobs in self.running_by_node.items() if node in recorded_nodes or job in jobs
        ]
        return survey_nodes(job, self.cluster, nodes_to_ask)

    def _rebuild(self, job: str, records: list[RecordedJob], survey: NodeSurvey) -> RecordedJob | None:
        """Make a record that the nodes confirm, from an outdated one or the job's newest snapshot."""
        candidates = [relocated(record.job, survey.seen) for record in records if not record.job.stopped]
        members = [tree.node for tree in survey.seen if tree.state != "lost"]
        commits = []
        # If a record fits already, we can do without snapshots that can't be read.
        tolerated_errors = [CwError] if best_record(candidates, survey.seen, survey.awake) else []
        with (
            suppress(*tolerated_errors),
            recovery_sources(self.settings, self.cluster, job, survey.awake, members=members) as sources,
        ):
            commits = [
                snapshot.commit
                for snapshot in sources.snapshots
                if summary_of(snapshot.commit).get("cluster_job")
            ]

        if commits:
            newest_commit = commits[0]
            rebuilt = reconstruct_job(newest_commit, survey.seen)
            lease = leases.lease_status(job, self.cluster)
            snapshot_job_started = summary_of(newest_commit)["cluster_job"]["started"]
            is_lease_of_this_run = (
                lease and lease.incarnation == rebuilt.incarnation and lease.started >= snapshot_job_started
            )
            if lease and is_lease_of_this_run:
                # The witnesses know the exact start, without which the lease would prove nothing.
                rebuilt = replace(rebuilt, started=lease.started, lease=lease.term.total_seconds())
            elif rebuilt.started != snapshot_job_started:
                # The job was started or restored since the snapshot, and we know no lease of that run.
                rebuilt = replace(rebuilt, lease=0)
            candidates.append(RecordedJob(rebuilt))
        return best_record(candidates, survey.seen, survey.awake)

    def _is_rebuilt(self, job: ClusterJob) -> bool:
        """Return whether the store's record is still the one that an import has rebuilt. The record of the
        machine that started the job is better: it also has the redirections of migrations.
        """
        mark = self.shared_store.get(f"{REBUILT_MARKS}/{job.id}.json")
        return mark is not None and mark.document == rebuilt_mark(job)


def _read(records: ClusterJobStore, job: str) -> RecordedJob | None:
    record = records.find(job)
    return RecordedJob(record, records.open_migration(job)) if record else None


class RebuiltMark(TypedDict):
    schema: str
    sha256: str


def rebuilt_mark(job: ClusterJob) -> RebuiltMark:
    """Return the document that marks this very record as rebuilt. It no longer matches a changed record."""
    unmarked = (*UNMOVED_FIELDS, "first_addresses")  # the marks that 0.3.0 has stored lack that
    marked = {name: value for name, value in document_of(job).items() if name not in unmarked}
    digest = hashlib.sha256(json.dumps(marked, sort_keys=True).encode()).hexdigest()
    return {"schema": "cw-snapshot/rebuilt-job/1", "sha256": digest}


def _detail(record: RecordedJob, runs_on: Sequence[str], awake: Sequence[str]) -> str:
    if runs_on:
        detail = f"runs on {nodes_text(runs_on)}"
    else:
        detail = "stopped" if record.job.stopped else "no tree runs"
    silent_nodes = [node for node in record.job.may_run_on if node not in awake]
    if silent_nodes:
        detail += f"; not checked on {nodes_text(silent_nodes)}: no answer"
    if record.migration:
        detail += f"; with its open migration {record.migration.operation}"
    return detail
