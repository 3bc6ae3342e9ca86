"""Finds the jobs that this node's policy runner serves.

`running_jobs` lists those to take, and may ask their nodes. `healable_jobs` lists those to recover or
migrate, from their records alone. If the records are in a cluster store, the runners elect
a leader (see `election.py`). A job runs in pods if its owner is a Kubernetes namespace.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors, sanitize_job
from cw_snapshot.coordinator.policy.jobs.pods import PodTracker
from cw_snapshot.coordinator.policy.jobs.recoverable_takes import RecoverableTakes
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, read_records, tree_store
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.kubernetes.pods import namespace_of
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding

_CLOCK_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_RECORD_AGE = 15.0
"""For how many seconds `RecentRecords` reuses a record."""

Log = Callable[[str], None]
EndedJobs = Mapping[str, ClusterJob]
"""The records of jobs that are known to have ended, by job id."""


class RecentRecords:
    """Lists the active jobs of a cluster's store often, without a request for each job every time."""

    def __init__(self) -> None:
        self._records: dict[str, tuple[float, ClusterJob]] = {}
        """By job id: when the record was read, on the monotonic clock, and the record."""

    def note(self, job: ClusterJob) -> None:
        """Replace a cached record with one that was read elsewhere, and may be newer."""
        if job.id in self._records:
            read_at, _ = self._records[job.id]
            self._records[job.id] = read_at, job

    def active(self, jobs: ClusterJobStore) -> list[ClusterJob]:
        """Return the records of the jobs in the store's index. A job that is new there is read at once."""
        names = jobs.listed()
        now = runtime.monotonic()
        self._records = {
            name: (read_at, job)
            for name, (read_at, job) in self._records.items()
            if name in names and now - read_at < _RECORD_AGE
        }
        unread = names - set(self._records)
        with jobs.reading_ahead(unread):
            self._records |= {job.id: (now, job) for job in read_records(unread, jobs.find) if job}
        return [job for _, job in self._records.values()]


def running_jobs(
    settings: Settings,
    now: Instant,
    log: Log,
    ends: AllocationEndTimes,
    pods: PodTracker | None = None,
    takes: RecoverableTakes | None = None,
    over: EndedJobs | None = None,
    seen_running: Callable[[ClusterJob], bool] = lambda _: False,
    leads: Callable[[], bool] = lambda: True,
    seen_findings: Callable[[ClusterJob], list[Finding]] = lambda _: [],
) -> list[RunningJob]:
    """Return the running jobs of this node, and those on several nodes that were started from this machine.

    With a cluster store, the jobs on several nodes are divided differently. A job in pods belongs to the
    runner on the node of its first tree. All other jobs belong to the leader.

    :param log: called with the error of any one job; the search continues.
    :param ends: tells when a job's Slurm allocation ends.
    :param pods: remembers the Kubernetes API server's answers between calls.
    :param takes: tells which snapshots are only in the agents' caches, to mark the jobs restored from one.
    :param over: the jobs that are known to have ended; each is left out until its record changes.
    :param seen_running: tells whether a job is known to run, so that its nodes need not be asked.
    :param seen_findings: returns what the checks of such a job have found.
    """
    running = list(_local_jobs(JobStore(settings.state_dir), log))
    store = ClusterJobStore.of(settings)
    local_ids = {job.id for job in running}
    try:
        served = (
            _served_in_store(store, settings, local_ids, log, leads=leads())
            if store.shared
            else store.active(log)
        )
    except CwError as error:  # this machine's own jobs need no store
        log(f"jobs on several nodes can't be listed: {error}")
        served = []
    records = [job for job in served if (over or {}).get(job.id) != job]
    running += _cluster_jobs(settings, store, records, now, log, takes, seen_running, seen_findings)
    running = (pods or PodTracker()).annotate(running, log)
    return [replace(job, limit=ends.end_time(job.labels, job.limit)) for job in running]


def healable_jobs(
    settings: Settings,
    over: EndedJobs,
    watched: Collection[str] = (),
    recent: RecentRecords | None = None,
    even_if_stopped: Collection[str] = (),
) -> list[RunningJob]:
    """Return the jobs that a policy could recover or migrate: those that were started on a cluster's nodes
    or in several containers, and may be running. Asks no node.

    The newest come first, since they most likely run.

    :param watched: the ids of jobs to include even if they are down, unless a user stopped them.
    :param even_if_stopped: those of `watched` to include even then.
    """
    store = ClusterJobStore.of(settings)
    records = recent.active(store) if recent and store.is_remote else store.active()
    for name in set(watched) - {job.id for job in records}:
        try:
            record = store.find(name)
            if record:
                records.append(record)
        except ClusterStoreUnreachableError:  # to leave it out would end its watch for good
            raise
        except Exception as error:  # a damaged record may have any shape; the runner's poll reports it
            log_unexpected(error, file_only=True)
            continue
    healable = []
    for job in sorted(records, key=lambda job: job.started, reverse=True):
        with isolate_job_errors(job.id, lambda _: None):  # the runner's poll reports it
            may_be_watched = not job.stopped or job.id in even_if_stopped
            if may_be_watched and over.get(job.id) != job:
                running_job = RunningJob(
                    job.id, job.incarnation, begun=0.0, labels=job.labels, hosts=tuple(job.nodes)
                )
                record = job if store.shared else None
                healable.append(
                    sanitize_job(
                        replace(running_job, namespace=namespace_of(job.owner), leaders_record=record)
                    )
                )
    return healable


def _local_jobs(store: JobStore, log: Log) -> Iterator[RunningJob]:
    for view in store.all_running(log):
        record = view.record
        if view.state is JobState.RUNNING:
            with isolate_job_errors(record.id, log):
                begun = record.init_starttime / _CLOCK_TICKS_PER_SECOND  # since boot, see proc(5)
                job = RunningJob(record.id, record.incarnation, begun, record.labels, limit=record.ends)
                job = replace(job, namespace=namespace_of(record.owner), owner=owner_of(record))
                findings = running_findings.of_tree(record)
                codes = running_findings.refusal_codes(findings, record.start_findings)
                yield sanitize_job(replace(job, in_container=bool(record.standby), refusals=codes))


def _served_in_store(
    store: ClusterJobStore, settings: Settings, local_ids: Collection[str], log: Log, *, leads: bool
) -> list[ClusterJob]:
    """Return the records in a cluster's store that this runner serves. Only the leader lists the store: in
    Kubernetes every node has a runner.

    :param local_ids: the ids of the jobs that run on this machine alone.
    """
    first_trees = [view.record for view in tree_store(settings.state_dir, 0).all_running(log)]
    in_pods = [tree.id for tree in first_trees if namespace_of(tree.owner)]
    records = [job for job in read_records(in_pods, store.find, log) if job and namespace_of(job.owner)]
    if leads:
        records += [job for job in store.active(log) if not namespace_of(job.owner)]
    for job in records:
        if job.id in local_ids:
            log(f"job {job.id} on {job.nodes[0]} is not taken: a job of this machine has the same id")
    return [job for job in records if job.id not in local_ids]


def _cluster_jobs(
    settings: Settings,
    store: ClusterJobStore,
    records: Collection[ClusterJob],
    now: Instant,
    log: Log,
    takes: RecoverableTakes | None,
    seen_running: Callable[[ClusterJob], bool],
    seen_findings: Callable[[ClusterJob], list[Finding]],
) -> Iterator[RunningJob]:
    """Yield the jobs of `records` that may be running. The parameters are as for `running_jobs`."""
    if settings.cluster is None or not records:
        return
    # Imported late: gRPC takes as much memory as all the rest of a runner.
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.connections.reachability import skipping_unreachable
    from cw_snapshot.coordinator.cluster.hook_states import policy_view
    from cw_snapshot.coordinator.cluster.jobs import findings_of, may_run
    from cw_snapshot.coordinator.cluster.loss.running_trees import (
        FEW_JOBS,
        not_migrating,
        trees_of_whole_jobs,
    )
    from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step

    cluster = Cluster.load(settings.cluster)
    only_in_caches = takes.not_durable() if takes else ()
    errors: list[str] = []

    def note_error(error: str) -> None:
        errors.append(error)
        log(error)

    unseen = [job for job in records if not seen_running(job)]
    whole_jobs = trees_of_whole_jobs(not_migrating(store, unseen), cluster) if len(unseen) > FEW_JOBS else {}
    has_surveyed = False
    for job in records:
        with isolate_job_errors(job.id, log):
            # After the first error, find all unreachable nodes at once. Otherwise each job would wait for the
            # same dead node, and delay the takes of all.
            needs_survey = errors and not has_surveyed
            if needs_survey and not (seen_running(job) or job.id in whole_jobs):
                has_surveyed = True
                with dropping(CwError, TypeError):  # a damaged record is reported in its own turn
                    cluster = skipping_unreachable(
                        cluster, {node for other in records for node in other.nodes}
                    )
            findings: list[Finding] = []
            if seen_running(job):
                findings = seen_findings(job)
            elif job.id in whole_jobs:
                findings = findings_of(job, whole_jobs[job.id])
            # `may_run` asks the job's nodes, and adds what their checks have found to `findings`.
            elif not may_run(store, job, cluster, note_error, findings.extend):
                continue
            begun = now.ticks_at(datetime.fromisoformat(job.started).timestamp())
            unskippable = False
            no_replay = ""
            if wants_same_step(job.labels):
                unskippable, no_replay = policy_view(job, cluster)
            running_job = RunningJob(
                job.id,
                job.incarnation,
                begun=round(min(begun, now.ticks)),  # whole seconds keep it the same from poll to poll
                labels=job.labels,
                nodes=len(job.nodes),
                limit=job.ends,
                namespace=namespace_of(job.owner),
                hosts=tuple(job.nodes),
                from_caches=job.restored_from in only_in_caches,
                owner=owner_of(job),
                leaders_record=job if store.shared and not namespace_of(job.owner) else None,
                in_container=job.in_containers,
                unskippable_step=unskippable,
                no_replay=no_replay,
                refusals=running_findings.refusal_codes(findings, job.start_findings),
            )
            yield sanitize_job(running_job)
