"""Keeps a saved Slurm job off the nodes that can't restore it, and off the sick ones that it has left, for
a bounded time.

The leading runner adds those nodes to the waiting job's `ExcNodeList`, and takes them out again. If the job
gets one all the same, the agent of its batch script requeues it before the script starts.

Invariant: only the runner changes that list, and it records a node before it adds it. So whoever dies, the
next leader takes out all that we have added, and nothing that the owner has.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.fleet.node_fit import (
    SnapshotNeeds,
    kind_name,
    kinds_of,
    needs_of,
    steering_seconds,
)
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.protocol.messages.checkup import NodeKind
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import NodeSteering, RequeueCause
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_queue
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.slurm_output import SlurmNode
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.notices import requeue
from cw_snapshot.coordinator.slurm.rules.rebuilding import with_fleet_repository
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
_KINDS_SECONDS = 60.0
"""For how long the runner remembers the kinds of all nodes."""
_CHECK_SECONDS = 30.0
"""How long a batch script waits for the check of its nodes."""


def _nodes_in(hostlist: str) -> set[str]:
    return set(node_lists.parse(hostlist)) if hostlist else set()


def with_deadline(record: SlurmJobRecord, job: SqueueJob, needs: Sequence[SnapshotNeeds]) -> NodeSteering:
    """Return the job's steering with its end. That counts from the first requeue after the job has worked."""
    steps = record.unfinished
    saved_in = max(step.attempt for step in steps)
    if record.steering.saved_in == saved_in:
        return record.steering
    saved_seconds = max(need.saved_seconds for need in needs)
    has_answered_notice = bool(record.signalled) and record.cause is not RequeueCause.NODE_FAILURE
    has_handled_signal = has_answered_notice or any(step.has_handled_signal for step in record.resumable)
    seconds = steering_seconds(saved_seconds, may_have_checkpoint=has_handled_signal)
    return replace(record.steering, until=job.queued + seconds, saved_in=saved_in, full="")


def partition_nodes(job: SqueueJob, nodes: Mapping[str, SlurmNode]) -> set[str]:
    partitions = set(job.partition.split(","))
    return {name for name, node in nodes.items() if partitions & node.tiers.keys()}


def nodes_to_avoid(
    needs: Sequence[SnapshotNeeds], kinds: Mapping[str, NodeKind], candidates: Set[str]
) -> dict[str, str]:
    """Return the candidates that can restore none of the job's steps, each with the reason."""
    first, *others = (need.unfit(kinds) for need in needs)
    return {
        node: why
        for node, why in first.items()
        if node in candidates and all(node in unfit for unfit in others)
    }


def can_run_on(
    record: SlurmJobRecord, job: SqueueJob, needs: Sequence[SnapshotNeeds], kinds: Mapping[str, NodeKind]
) -> bool:
    """Return whether waiting can help: enough of these nodes fit, and the job insists on no other."""
    if nodes_to_avoid(needs, kinds, _nodes_in(job.required)):
        return False
    fitting = [need.fitting(kinds) for need in needs]
    has_nodes_for_steps = all(
        len(nodes) >= need.node_count for need, nodes in zip(needs, fitting, strict=True)
    )
    return has_nodes_for_steps and len(set().union(*fitting)) >= len(_nodes_in(record.nodes))


def own_exclusions(record: SlurmJobRecord, excluded: Set[str], unfit: Set[str] = frozenset()) -> set[str]:
    """Return the nodes that the job's owner excludes, who may have changed the list since we have."""
    ours = _nodes_in(record.steering.added)
    if record.excluded is not None:  # the cluster's store may have lost what we have added
        ours |= unfit - _nodes_in(record.excluded)
    return set(excluded - ours)


def _excluded(job: SqueueJob) -> set[str]:
    return _nodes_in(slurm_queue.excluded_nodes(job.number).get(job.number, ""))


def _usable_kinds(
    kinds: Mapping[str, NodeKind], nodes: Mapping[str, SlurmNode], candidates: Set[str]
) -> dict[str, NodeKind]:
    return {name: kinds[name] for name in candidates & kinds.keys() if not nodes[name].out_of_service}


def _needs_of_steps(
    settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord
) -> list[SnapshotNeeds]:
    fleet_settings = with_fleet_repository(settings, documents)
    repository = open_repository(fleet_settings)
    needs = (needs_of(repository, step.id, of_uid(record.uid), fleet_settings) for step in record.unfinished)
    return [need for need in needs if need]


def _cluster_of(settings: Settings) -> Cluster:
    if settings.cluster is None:
        raise NoClusterError()
    return Cluster.load(settings.cluster)


def _is_newly_requeued(record: SlurmJobRecord) -> bool:
    return record.is_over and record.steering.applied_after != record.attempt


def _sick_nodes(record: SlurmJobRecord) -> set[str]:
    return _nodes_in(record.steering.sick) if runtime.time() < record.steering.sick_until else set()


def _must_lift(record: SlurmJobRecord) -> bool:
    is_overdue = runtime.time() >= record.steering.until
    liftable = _nodes_in(record.steering.added) - _sick_nodes(record)
    return bool(liftable) and (is_overdue or _is_newly_requeued(record))


def _must_exclude(record: SlurmJobRecord) -> bool:
    # A script that has not begun leaves its saved work as it is, whoever requeues it.
    resumes = record.unfinished and (record.cause.resumes or not record.has_begun)
    return bool(resumes) and _is_newly_requeued(record)


class SlurmSteerer:
    """The runner's side."""

    def __init__(self, documents: SlurmDocuments, log: Callable[[str], None]) -> None:
        self._documents = documents
        self._log = log
        self._kinds: dict[str, NodeKind] = {}
        self._nodes: Mapping[str, SlurmNode] = {}
        """Empty if all nodes are of one kind."""
        self._asked_at = -math.inf

    def steer(self, settings: Settings, records: Sequence[SlurmJobRecord]) -> None:
        """Bring the excluded nodes up to date for the jobs of these records, which hold no nodes."""
        # These records may be older than what the last call has stored.
        due = (record for record in records if _must_lift(record) or _must_exclude(record))
        current = [self._documents.find(record.number, record.uid) for record in due]
        # This comes first, since it needs neither the agents nor the repository.
        for record in filter(_must_lift, filter(None, current)):
            with isolate_job_errors(f"{record.number} of Slurm", self._log):
                self._lift(record, kept=_sick_nodes(record))
        new_records = [record for record in current if record and _must_exclude(record)]
        for record in filter(_sick_nodes, new_records):
            with isolate_job_errors(f"{record.number} of Slurm", self._log):
                self._exclude_sick(record)
        if new_records:
            self._ask_nodes(settings)
        for record in new_records:
            with isolate_job_errors(f"{record.number} of Slurm", self._log):
                if self._nodes or record.steering.full:
                    self._exclude(settings, record)
                self._store(record, replace(record.steering, applied_after=record.attempt))

    def release(self, records: Iterable[SlurmJobRecord]) -> None:
        """Take out all nodes that we have excluded for these jobs, since none of them will be restored."""
        for record in records:
            current = self._documents.find(record.number, record.uid) if record.steering.added else None
            if current and current.steering.added:
                with isolate_job_errors(f"{record.number} of Slurm", self._log):
                    self._lift(current)

    def _ask_nodes(self, settings: Settings) -> None:
        if runtime.monotonic() - self._asked_at > _KINDS_SECONDS:
            cluster = _cluster_of(settings)
            self._kinds = kinds_of(cluster, cluster.nodes)
            has_several_kinds = len({kind_name(kind) for kind in self._kinds.values()}) > 1
            self._nodes = slurm_client.nodes() if has_several_kinds else {}
            self._asked_at = runtime.monotonic()

    def _lift(self, record: SlurmJobRecord, kept: Set[str] = frozenset()) -> None:
        job = slurm_queue.single_job(record.number)
        if job and job.waits:
            added = _nodes_in(record.steering.added)
            excluded = _excluded(job)
            self._set(record, job, excluded, own_exclusions(record, excluded), added & kept)
            self._log(f"Slurm job {job.name}: no longer avoids {compress(added - kept)}")

    def _exclude_sick(self, record: SlurmJobRecord) -> None:
        job = slurm_queue.single_job(record.number)
        if job and job.waits:
            excluded = _excluded(job)
            own = own_exclusions(record, excluded)
            sick = _sick_nodes(record) - own - _nodes_in(job.required)
            self._set(record, job, excluded, own, sick | (excluded - own))
            if sick - excluded:
                self._log(f"Slurm job {job.name}: avoids {compress(sick)}, which was found sick")

    def _exclude(self, settings: Settings, record: SlurmJobRecord) -> None:
        job = slurm_queue.single_job(record.number)
        if job is None or not job.waits:
            return
        needs = _needs_of_steps(settings, self._documents, record)
        if needs:
            record.steering = with_deadline(record, job, needs)
            nodes = self._nodes or slurm_client.nodes()
            candidates = partition_nodes(job, nodes)
            full = _nodes_in(record.steering.full) & candidates
            unfit = nodes_to_avoid(needs, self._kinds, candidates) | dict.fromkeys(full, "a disk is full")
            excluded = _excluded(job)
            own = own_exclusions(record, excluded, unfit.keys())
            seconds = record.steering.until - runtime.time()
            sick = _sick_nodes(record) - own - _nodes_in(job.required)
            usable = _usable_kinds(self._kinds, nodes, candidates - own - full - sick)
            required = {name: self._kinds[name] for name in _nodes_in(job.required) & self._kinds.keys()}
            is_useful = seconds > 0 and can_run_on(record, job, needs, usable | required)
            added = unfit.keys() - own - required.keys() if is_useful else set()
            self._set(record, job, excluded, own, added | sick)
            if added:
                why = unfit[min(added)]
                self._log(f"Slurm job {job.name}: avoids {compress(added)} for {seconds:.0f} s ({why})")

    def _set(
        self, record: SlurmJobRecord, job: SqueueJob, excluded: Set[str], own: Set[str], added: Set[str]
    ) -> None:
        if own | added != excluded:
            self._store(record, replace(record.steering, added=compress((excluded - own) | added)))
            slurm_queue.exclude_nodes(job, compress(own | added))
        self._store(record, replace(record.steering, added=compress(added)))

    def _store(self, record: SlurmJobRecord, steering: NodeSteering) -> None:
        """Record the job's steering, even if its next attempt has begun meanwhile."""
        record.steering = steering

        def edit(stored: SlurmJobRecord | None) -> SlurmJobRecord | None:
            is_same_job = stored and (stored.uid, stored.origin) == (record.uid, record.origin)
            return replace(stored, steering=steering) if stored and is_same_job else stored

        self._documents.rewrite(record.number, edit)


def requeues_for_other_nodes(
    settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord, job: SqueueJob, *, may_wait: bool
) -> bool:
    """Requeue a job whose script has not begun, if its nodes can't restore it and it is still to wait for
    others. Return whether it was requeued, or `may_wait` because a request has failed. In any lasting doubt
    it is not requeued, and its restore decides.
    """
    if record.has_begun or not record.resumable:
        return False
    check = runtime.in_background(partial(_why_other_nodes, settings, documents, record, job))
    with dropping(CwError):
        with dropping(slurm_client.SlurmRefusedError, ClusterStoreUnreachableError, TimeoutError):
            why, steering = check.result(_CHECK_SECONDS)
            if why:
                _requeue(documents, record, job, steering)
                _log.info("Slurm job %s is requeued, since its snapshot does not fit %s", job.name, why)
            return bool(why)
        return may_wait
    return False


def requeues_for_disk_space(
    settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord, full: Set[str], *, has_waited: bool
) -> bool:
    """Requeue a job whose restore has found a disk full on these nodes, if it is still to wait for others.
    Return whether it was requeued.

    :param has_waited: its `resume_wait` is over. Until then it stays, unless other nodes would do.
    """
    with dropping(CwError):
        job = slurm_queue.single_job(record.number)
        needs = _needs_of_steps(settings, documents, record)
        if not (needs and job and job.runs and job.may_requeue and job.attempt == record.attempt):
            return False
        steering = with_deadline(record, job, needs)
        avoided = _nodes_in(steering.full) | full
        if runtime.time() >= steering.until:
            return False
        if not has_waited:
            nodes = slurm_client.nodes()
            others = partition_nodes(job, nodes) - own_exclusions(record, _excluded(job)) - avoided
            usable = _usable_kinds(kinds_of(_cluster_of(settings), others), nodes, others)
            if avoided & _nodes_in(job.required) or not can_run_on(record, job, needs, usable):
                return False
        _requeue(documents, record, job, replace(steering, full=compress(avoided)))
        _log.info("Slurm job %s is requeued, since a disk of %s is full", job.name, compress(full))
        return True
    return False


def _why_other_nodes(
    settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord, job: SqueueJob
) -> tuple[str, NodeSteering]:
    # Slurm may start the job before the runner has excluded them.
    sick = _sick_nodes(record) & set(job.nodes) - _nodes_in(job.required)
    if sick:
        return f"{compress(sick)} (it was found sick)", record.steering
    cluster = _cluster_of(settings)
    asking = runtime.in_background(partial(kinds_of, cluster, job.nodes))
    needs = _needs_of_steps(settings, documents, record)
    if not needs:
        return "", record.steering
    steering = with_deadline(record, job, needs)
    kinds = asking.result() if runtime.time() < steering.until else {}
    for need in needs:
        unfit = need.unfit(kinds)
        if not unfit or len(job.nodes) - len(unfit) >= need.node_count:
            continue
        nodes = slurm_client.nodes()
        candidates = partition_nodes(job, nodes) - own_exclusions(record, _excluded(job))
        usable = _usable_kinds(kinds_of(cluster, candidates), nodes, candidates)
        if can_run_on(record, job, needs, usable | kinds):
            return f"{compress(unfit)} ({unfit[min(unfit)]})", steering
    return "", steering


def _requeue(
    documents: SlurmDocuments, record: SlurmJobRecord, job: SqueueJob, steering: NodeSteering
) -> None:
    def note(stored: SlurmJobRecord) -> None:
        stored.steering = replace(
            stored.steering, until=steering.until, saved_in=steering.saved_in, full=steering.full
        )
        stored.cause = RequeueCause.SAVED

    documents.change(record, note)
    try:
        requeue(documents, record, job)
    except CwError:
        # Slurm may have served the request. If the job runs on, the runner forgets the cause with this time.
        documents.change(record, lambda stored: stored.note_preemption(runtime.time()))
        raise
