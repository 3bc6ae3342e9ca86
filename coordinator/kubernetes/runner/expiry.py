"""Deletes the snapshots and records of runs that nothing will resume.

A run is one Kubernetes workload, such as a Job, across the restarts of its pods. When it ends or starts anew,
its job id is "abandoned", and that job's snapshots expire `KEPT` later.

A record's `generation` describes the run's present job id. Its method `anew` abandons that id for a new one.
Another run may take the id over (`inheritance.py`), and then the last one decides.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.kubernetes.admission.census import census_of, created_at
from cw_snapshot.coordinator.kubernetes.admission.wrapping import WRAPPED_LABEL, labels_of
from cw_snapshot.coordinator.kubernetes.runner import way_back
from cw_snapshot.coordinator.kubernetes.runner.namespace_lists import NamespaceLists
from cw_snapshot.coordinator.kubernetes.runner.view import PUBLISH_SECONDS
from cw_snapshot.coordinator.policy.config.model import KEPT
from cw_snapshot.coordinator.policy.fleet.expiry import delete_unpinned
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import UNWRAPPED, PodRunRecord
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path
from cw_snapshot.storage.catalog.repository import Repository

_EQUALITY = re.compile(r"[\w./-]+=[\w.-]*")


def expire_runs(
    documents: PodRunDocuments,
    opened: Callable[[], Repository],
    now: float,
    kept_completed: timedelta = KEPT,
) -> Iterator[str]:
    """Delete what has expired, and yield the id of each deleted snapshot. A suspended run keeps its own.

    This reads the records anew: since the leader's last look, a run may have taken a job id over (P18).

    :param opened: returns the repository; called only if there is something to delete.
    :param kept_completed: as the policy file's `keep_completed_for`.
    """
    # Remove the reports on takes that no runner renews any more.
    for takes in documents.takes():
        if now - takes.at > 2 * PUBLISH_SECONDS:
            documents.publish_takes(takes.job, None)
    records = documents.runs()
    expired = {}
    for job, record in _last_holders(records).items():
        since = record.abandoned[job]
        if now - since > (kept_completed if record.has_completed else KEPT).total_seconds():
            owner = f"kubernetes:{record.run.namespace}"
            has_left = yield from delete_unpinned(opened(), job, owner, 0, since)
            if not has_left:
                expired[job] = since
    tidy = partial(_tidied, expired=expired)
    for record in records:
        if record.uncounted or tidy(record) != record:
            documents.change(record.run.namespace, record.run.name, tidy)
    documents.repair_names()


def abandon_overtaken(
    documents: PodRunDocuments, api: KubernetesApi, records: Sequence[PodRunRecord], now: float
) -> Iterator[str]:
    """Give up the saved work of runs that go on in unwrapped pods, and yield their job ids.

    Unwrapped pods run without cw-snapshot, and don't call its CSI driver, so nothing else notices them. Their
    wrapped successors would go back to the old snapshot, and rewind the files.

    :param records: may be out of date. They only choose the runs whose pods and records are read again.
    """
    for record in _maybe_overtaken(
        api, [record for record in records if record.generation.may_have_snapshot]
    ):
        run = record.run
        selector = f"{run.selector},!{WRAPPED_LABEL}"
        pods = api.get(pod_path(run.namespace), lambda pod_list: pod_list["items"], labelSelector=selector)
        census = census_of(pods or (), (), now)
        if census.unwrapped_at <= record.generation.since:
            continue
        edit = partial(_abandon_job, job=record.job, unwrapped_at=census.unwrapped_at, now=now)
        stored = documents.change(run.namespace, run.name, edit)
        is_ours = stored and stored.generation.since == now
        if stored and is_ours:  # we can't write to such a pod's log
            line = way_back.start_line(stored)
            post_event(api, run.namespace, census.unwrapped, EventReason.STARTED_ANEW, line)
            yield record.job


def _maybe_overtaken(api: KubernetesApi, records: Sequence[PodRunRecord]) -> Iterator[PodRunRecord]:
    """Yield the records for which each label in the selector is on some newer unwrapped pod.

    The leader's look lacks such a pod once it has finished, or its namespace has lost our label.
    """
    lists = NamespaceLists(api, {record.run.namespace for record in records})
    newest: dict[tuple[str, str], float] = {}
    for pod in sorted(lists.pods(labelSelector=f"!{WRAPPED_LABEL}"), key=created_at):
        labels = ((pod["metadata"]["namespace"], f"{key}={value}") for key, value in labels_of(pod).items())
        newest |= dict.fromkeys(labels, created_at(pod))
    for record in records:
        labels_in_selector = filter(_EQUALITY.fullmatch, record.run.selector.split(","))
        times = (newest.get((record.run.namespace, label), 0) for label in labels_in_selector)
        if all(time > record.generation.since for time in times):
            yield record


def _abandon_job(
    record: PodRunRecord | None, *, job: str, unwrapped_at: float, now: float
) -> PodRunRecord | None:
    if record and record.job == job and unwrapped_at > record.generation.since:
        return record.anew(now, UNWRAPPED)
    return record


def _last_holders(records: Sequence[PodRunRecord]) -> dict[str, PodRunRecord]:
    """Return, for each job id that no run has now, the record that has abandoned it last."""
    in_use = {record.job for record in records}
    holders = [(job, record) for record in records for job in record.abandoned if job not in in_use]
    return dict(sorted(holders, key=lambda holder: holder[1].abandoned[holder[0]]))


def _tidied(record: PodRunRecord | None, *, expired: Mapping[str, float]) -> PodRunRecord | None:
    """Return the record without its expired jobs, or None if the record can be deleted.

    :param expired: when each of them was abandoned.
    """
    if record is None:
        return None
    abandoned = {job: since for job, since in record.abandoned.items() if since > expired.get(job, -1)}
    is_needed = abandoned or record.uncounted or not record.ended_at
    return replace(record, abandoned=abandoned) if is_needed else None


def ended_runs(documents: PodRunDocuments) -> dict[tuple[str, str], float]:
    """Return when each job of an ended run was abandoned, by its owner and id. A run that goes on may still
    return to an abandoned job.
    """
    return {
        (f"kubernetes:{record.run.namespace}", job): record.abandoned[job]
        for job, record in _last_holders(documents.runs()).items()
        if record.ended_at
    }
