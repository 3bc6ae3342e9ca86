"""Add to the status page's facts what others must be asked for.

Any of them may hang, so each is asked in a child process. `collect_with_timeout` returns the answers that
came within `limit`, and why the others did not ("" if all came).
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.admin.status import remote_status
from cw_snapshot.coordinator.admin.status.facts import StatusFacts
from cw_snapshot.coordinator.admin.status.nccl_plugins import uses_of
from cw_snapshot.coordinator.admin.status.outages import JobAnswers, NodeOverview
from cw_snapshot.coordinator.admin.status.risk import JobOverview, TimelineEvent
from cw_snapshot.coordinator.admin.status.slurm_fleet import note_slurm, read_slurm
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric.monitor import read_verdict
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.runner.listing import (
    KubernetesFacts,
    labelled_namespaces,
    read_kubernetes,
)
from cw_snapshot.coordinator.kubernetes.runner.view import view_of_pods
from cw_snapshot.coordinator.policy.fleet.reasons import node_fault_warnings
from cw_snapshot.coordinator.protocol.messages.nccl_plugins import PLUGINS_LABEL, RankPluginsJson
from cw_snapshot.coordinator.records.gpu_drivers import warning_of
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.store.opening import kubernetes_api, open_store
from cw_snapshot.storage.catalog.kinds import EntryKind


def ask_nodes(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    def survey() -> Iterator[NodeOverview | JobAnswers | str]:
        from cw_snapshot.coordinator.admin.status import cluster_status  # it imports gRPC

        return cluster_status.survey(settings, facts.jobs_to_survey, store_usable=facts.store_usable)

    if not (facts.jobs_to_survey or settings.cluster):
        return
    answers, failure = remote_status.collect_with_timeout(limit, survey)
    for answer in answers:
        if isinstance(answer, str):
            facts.warnings.append(answer)
        elif isinstance(answer, NodeOverview):
            facts.nodes[answer.name] = answer
        else:
            job = facts.jobs[answer.job]
            answer.apply_to(job)
            job.same_step = answer.same_step
            job.mirror = answer.mirror
            at_start = running_findings.to_json(job.findings)
            job.running_findings = running_findings.since_start(answer.running_findings, at_start)
            facts.read_errors += answer.errors
    if failure:
        facts.read_errors.insert(0, f"nodes: {failure}")


def ask_slurm(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    if not (settings.cluster and shutil.which("squeue")):
        return
    answers, failure = remote_status.collect_with_timeout(
        limit, lambda: iter([read_slurm(settings, store_usable=facts.store_usable)])
    )
    if failure:
        facts.read_errors.append(f"Slurm: {failure}")
    facts.slurm = answers[0] if answers else None
    if facts.slurm:
        note_slurm(facts.nodes, facts.slurm)
        facts.warnings += facts.slurm.fleet.warnings
        facts.warnings += node_fault_warnings(facts.slurm.node_faults, facts.nodes)
        facts.warnings += map(warning_of, facts.slurm.stopped_drivers)


def ask_kubernetes(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    def read() -> Iterator[KubernetesFacts]:
        api = kubernetes_api(settings)
        namespaces = labelled_namespaces(api) if api else None
        if api and namespaces:
            yield read_kubernetes(api, PodRunDocuments.of(settings), open_store(settings), namespaces)

    if not (facts.in_kubernetes and facts.store_usable):
        return
    answers, failure = remote_status.collect_with_timeout(limit, read)
    if failure:
        facts.read_errors.append(f"Kubernetes: {failure}")
    for listing in answers:
        agents = {name for name, node in facts.nodes.items() if node.answers}
        facts.pods = view_of_pods(listing, agents, runtime.time())
        facts.warnings += listing.warnings
        facts.warnings += node_fault_warnings(listing.node_faults, facts.nodes)
        facts.warnings += map(warning_of, listing.stopped_drivers)


def ask_nccl_plugins(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    nodes = [name for name, node in facts.nodes.items() if node.answers]

    def read() -> Iterator[RankPluginsJson | str]:
        from cw_snapshot.coordinator.cluster.plugin_users import ranks_with_plugins  # it imports gRPC

        return ranks_with_plugins(settings, nodes)

    is_in_slurms_rules = facts.slurm and any(rule.nccl_plugins for rule in facts.slurm.fleet.rules)
    is_in_labels = any(PLUGINS_LABEL in job.labels for job in facts.jobs_to_survey)
    # In Kubernetes a namespace's label may ask for them, of which no record knows.
    may_be_asked_for = is_in_slurms_rules or is_in_labels or facts.in_kubernetes
    if not (may_be_asked_for and nodes and settings.cluster):
        return
    answers, failure = remote_status.collect_with_timeout(limit, read)
    failures = [answer for answer in (*answers, failure) if answer and isinstance(answer, str)]
    facts.read_errors += [f"NCCL's plugins: {text}" for text in failures]
    uses = uses_of(answer for answer in answers if not isinstance(answer, str))
    facts.nccl_plugins = [replace(use, why_not=facts.redactor.text(use.why_not)) for use in uses]


def ask_repository(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    restored_from_by_job = {
        job.id: job.restored_from for job in facts.jobs.values() if job.may_run or job.should_run
    }
    reported = {job: _reported_snapshot(facts.jobs[job]) for job in restored_from_by_job}
    listings, failure = remote_status.collect_with_timeout(
        limit,
        lambda: remote_status.recent_snapshots(settings, restored_from_by_job, facts.owners, reported),
    )
    if failure:
        facts.read_errors.insert(0, f"repository: {failure}")
    else:
        # The listing is complete, so a job that is not in it has no snapshots. None would mean unknown.
        for job in facts.jobs.values():
            job.snapshots = []
    for name, entries, errors in listings:
        facts.read_errors += errors
        snapshots = [entry for entry in entries if entry.kind == EntryKind.SNAPSHOT]
        series_entries = [entry for entry in entries if entry.kind != EntryKind.SNAPSHOT]
        if series_entries:
            facts.series[name] = series_entries
            # A damaged entry's kind is unknown, so it does not show that this name is a job's too.
            if all(entry.outcome == "damaged" for entry in snapshots):
                continue
        facts.find_or_add_job(name).snapshots = snapshots
        for snapshot in snapshots:
            snapshot.at = facts.take_started_at.get(snapshot.id, snapshot.at)


def _reported_snapshot(job: JobOverview) -> TimelineEvent:
    """Return the job's newest snapshot by its runner's statistics. Its id is empty if there is none."""
    stats = job.stats
    event = TimelineEvent(stats.newest, "snapshot", stats.newest_at, "ok")
    # One from before this incarnation's start does not count as its own, whatever this says.
    event.incarnation = job.incarnation
    event.pause = stats.pauses[-1] if stats.pauses else None
    event.seen = stats.seen_bytes
    event.stored = stats.stored_bytes
    return event


def ask_probes(facts: StatusFacts, settings: Settings, limit: timedelta) -> None:
    if facts.probing:
        verdicts, failure = remote_status.collect_with_timeout(limit, lambda: iter([read_verdict(settings)]))
        facts.network = verdicts[0] if verdicts else None
        if failure:
            facts.read_errors.append(f"network probes: {failure}")
