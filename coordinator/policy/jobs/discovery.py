"""The running jobs that can be taken from this node."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime

from cw_snapshot.coordinator.policy.config.rules import Job
from cw_snapshot.coordinator.policy.jobs.isolation import checked, failing_alone
from cw_snapshot.coordinator.policy.jobs.pods import PodFacts
from cw_snapshot.coordinator.policy.jobs.recoverable_takes import CachedTakes
from cw_snapshot.coordinator.policy.schedule.clocks import Now
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, readable
from cw_snapshot.coordinator.records.owners import owner_of
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.slurm_allocation import Ends

_TICKS = os.sysconf("SC_CLK_TCK")

Tell = Callable[[str], None]
Over = Mapping[str, ClusterJob]
"""The records of jobs that are known to have ended."""


def running_jobs(
    settings: Settings,
    now: Now,
    tell: Tell,
    ends: Ends,
    pods: PodFacts | None = None,
    takes: CachedTakes | None = None,
    over: Over | None = None,
) -> list[Job]:
    """Jobs of this node, and those on several nodes that were started from here.

    :param tell: called with the problem of any one job; the search continues.
    :param pods: remembers the API server's answers between calls.
    :param takes: knows which snapshots are only in the caches.
    """
    found = [
        *_of_node(JobStore(settings.state_dir), tell),
        *_of_nodes(settings, now, tell, takes, over or {}),
    ]
    found = (pods or PodFacts()).add_to(found, tell)
    return [replace(job, limit=ends.of(job.labels, job.limit)) for job in found]


def movable_jobs(settings: Settings, over: Over, watched: Collection[str] = ()) -> list[Job]:
    """Jobs on a cluster's nodes that may run; no pods. Asks no node.

    The newest come first, since they most likely run.

    :param watched: these count even if they are down, unless they were stopped.
    """
    jobs = ClusterJobs(settings.state_dir)
    known = jobs.active()
    known += filter(None, readable(set(watched) - {job.id for job in known}, jobs.find))
    movable = []
    for job in sorted(known, key=lambda job: job.started, reverse=True):
        with failing_alone(job.id, lambda _: None):  # the runner's poll reports it
            if not job.stopped and over.get(job.id) != job and not _namespace(job.owner):
                movable.append(checked(Job(job.id, job.incarnation, 0.0, job.labels)))
    return movable


def _namespace(owner: str) -> str:
    """From the owner, since a job chooses its own labels."""
    kind, _, name = owner.partition(":")
    return name if kind == "kubernetes" else ""


def _of_node(store: JobStore, tell: Tell) -> Iterator[Job]:
    for view in store.all_running(tell):
        record = view.record
        if view.state is JobState.RUNNING:
            with failing_alone(record.id, tell):
                begun = record.init_starttime / _TICKS  # since boot, see proc(5)
                job = Job(record.id, record.incarnation, begun, record.labels, limit=record.ends)
                yield checked(replace(job, namespace=_namespace(record.owner), owner=owner_of(record)))


def _of_nodes(
    settings: Settings, now: Now, tell: Tell, takes: CachedTakes | None, over: Over
) -> Iterator[Job]:
    jobs = ClusterJobs(settings.state_dir)
    known = [job for job in jobs.active(tell) if over.get(job.id) != job]
    if settings.cluster is None or not known:
        return
    # gRPC takes as much memory as all the rest of a runner.
    from cw_snapshot.coordinator.cluster.agents import Cluster
    from cw_snapshot.coordinator.cluster.jobs import may_run

    cluster, cached = Cluster.load(settings.cluster), takes.not_durable() if takes else ()
    for job in known:
        with failing_alone(job.id, tell):
            if not may_run(jobs, job, cluster, tell):
                continue
            begun = now.ticks_at(datetime.fromisoformat(job.started).timestamp())
            # Whole seconds keep the value stable.
            found = Job(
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
            yield checked(found)
