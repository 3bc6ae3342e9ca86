"""Finds the running jobs that this node's policy runner can take."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime

from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors, sanitize_job
from cw_snapshot.coordinator.policy.jobs.pods import PodTracker
from cw_snapshot.coordinator.policy.jobs.recoverable_takes import RecoverableTakes
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, read_records
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.slurm_allocation import AllocationEndTimes

_TICKS = os.sysconf("SC_CLK_TCK")

Log = Callable[[str], None]
EndedJobs = Mapping[str, ClusterJob]
"""The records of jobs that are known to have ended, by job id."""


def running_jobs(
    settings: Settings,
    now: Instant,
    log: Log,
    ends: AllocationEndTimes,
    pods: PodTracker | None = None,
    takes: RecoverableTakes | None = None,
    over: EndedJobs | None = None,
    seen_running: Callable[[ClusterJob], bool] = lambda _: False,
) -> list[RunningJob]:
    """Return the running jobs of this node, and those on several nodes that were started from this machine.

    :param log: called with the error of any one job; the search continues.
    :param pods: remembers the Kubernetes API server's answers between calls.
    :param takes: tells which snapshots are only in the agents' caches, to mark the jobs restored from one.
    :param seen_running: tells whether a job is known to run, so that its nodes need not be asked.
    """
    found = [
        *_local_jobs(JobStore(settings.state_dir), log),
        *_cluster_jobs(settings, now, log, takes, over or {}, seen_running),
    ]
    found = (pods or PodTracker()).annotate(found, log)
    return [replace(job, limit=ends.end_time(job.labels, job.limit)) for job in found]


def healable_jobs(settings: Settings, over: EndedJobs, watched: Collection[str] = ()) -> list[RunningJob]:
    """Return the jobs that a policy could recover or migrate: those that were started on a cluster's nodes,
    not in pods, and may be running. Reads only this machine's records.

    The newest come first, since they most likely run.

    :param watched: the ids of jobs to include even if they are down, unless a user stopped them.
    """
    jobs = ClusterJobStore.of(settings)
    known = jobs.active()
    known += filter(None, read_records(set(watched) - {job.id for job in known}, jobs.find))
    movable = []
    for job in sorted(known, key=lambda job: job.started, reverse=True):
        with isolate_job_errors(job.id, lambda _: None):  # the runner's poll reports it
            if not job.stopped and over.get(job.id) != job and not _namespace(job.owner):
                movable.append(sanitize_job(RunningJob(job.id, job.incarnation, 0.0, job.labels)))
    return movable


def _namespace(owner: str) -> str:
    """Return the Kubernetes namespace in a job's owner (`kubernetes:NAME`), or "". It is not read from the
    job's labels, since a job can set those to anything.
    """
    kind, _, name = owner.partition(":")
    return name if kind == "kubernetes" else ""


def _local_jobs(store: JobStore, log: Log) -> Iterator[RunningJob]:
    for view in store.all_running(log):
        record = view.record
        if view.state is JobState.RUNNING:
            with isolate_job_errors(record.id, log):
                begun = record.init_starttime / _TICKS  # since boot, see proc(5)
                job = RunningJob(record.id, record.incarnation, begun, record.labels, limit=record.ends)
                yield sanitize_job(replace(job, namespace=_namespace(record.owner), owner=owner_of(record)))


def _cluster_jobs(
    settings: Settings,
    now: Instant,
    log: Log,
    takes: RecoverableTakes | None,
    over: EndedJobs,
    seen_running: Callable[[ClusterJob], bool],
) -> Iterator[RunningJob]:
    jobs = ClusterJobStore.of(settings)
    known = [job for job in jobs.active(log) if over.get(job.id) != job]
    if settings.cluster is None or not known:
        return
    # gRPC takes as much memory as all the rest of a runner.
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.jobs import may_run

    cluster, cached = Cluster.load(settings.cluster), takes.not_durable() if takes else ()
    for job in known:
        with isolate_job_errors(job.id, log):
            if not (seen_running(job) or may_run(jobs, job, cluster, log)):
                continue
            begun = now.ticks_at(datetime.fromisoformat(job.started).timestamp())
            # Whole seconds keep the value stable.
            found = RunningJob(
                job.id,
                job.incarnation,
                round(min(begun, now.ticks)),
                job.labels,
                len(job.nodes),
                job.ends,
                _namespace(job.owner),
                tuple(job.nodes),
                from_caches=job.restored_from in cached,
                owner=owner_of(job),
            )
            yield sanitize_job(found)
