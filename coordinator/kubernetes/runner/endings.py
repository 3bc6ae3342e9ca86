"""Records the end of a run. An unfinished one is counted (P16), and its user is told how to resume it.

From that record on, the run's snapshots expire, and another run may have them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.census import is_any_leaving
from cw_snapshot.coordinator.kubernetes.admission.runs import failure_reasons, has_succeeded, is_over
from cw_snapshot.coordinator.kubernetes.admission.wrapping import RESUME_FROM
from cw_snapshot.coordinator.kubernetes.runner.listing import pods_of_run
from cw_snapshot.coordinator.policy.config.model import KEPT
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.way_back import unfinished_text
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRun, PodRunRecord
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, EventSubject, post_once
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionCandidate
from cw_snapshot.storage.catalog.retention_candidates import snapshots_of


def cause_of_end(run: PodRun, owner: Any) -> OutcomeCause:
    """Return why an owner has ended that has not succeeded. Pure."""
    is_same = owner is not None and owner["metadata"]["uid"] == run.owner_uid
    failures = failure_reasons(owner) if is_same else []
    if "DeadlineExceeded" in failures:
        return OutcomeCause.TIME_LIMIT
    return OutcomeCause.OWN_END if failures else OutcomeCause.REQUESTED


def _has_begun(record: PodRunRecord) -> bool:
    """Return whether a run was protected. Release 0.3.0 has left the records of ended runs as `starting`."""
    generation = record.generation
    has_had_work = generation.anew_cause or (record.request.refusal and record.abandoned)
    return generation.state != "starting" or bool(has_had_work)


def _may_have_finished(record: PodRunRecord, cause: OutcomeCause) -> bool:
    """A Job may be deleted as soon as it has succeeded, and a JobSet's download ends long before it."""
    return record.generation.state == "ended" and (cause is OutcomeCause.REQUESTED or record.run.is_download)


class RunCloser:
    """For one round."""

    def __init__(
        self, api: KubernetesApi, documents: PodRunDocuments, opened: Callable[[], Repository]
    ) -> None:
        self._api = api
        self._documents = documents
        self._opened = opened
        # Bypass the API server's cache: a new workload that it lacks would count as deleted.
        self._read = cache(lambda path: api.get(path, dict, cached=False))

    def close(self, record: PodRunRecord, now: float) -> None:
        """Record the run's end, if its owner is over and its pods have stopped."""
        run = record.run
        if (
            record.ended_at
            or not is_over(run, self._read)
            or is_any_leaving(pods_of_run(self._api, run), now)
        ):
            return
        cause = None if has_succeeded(run, self._read) else cause_of_end(run, self._read(run.owner_path))
        if cause and _has_begun(record):
            self._announce(record, now)
        self._documents.change(run.namespace, run.name, partial(_ended, cause=cause, now=now))

    def _announce(self, record: PodRunRecord, now: float) -> None:
        snapshot = self._newest(record)
        if snapshot is None:
            return
        run = record.run
        given_up_at = record.abandoned.get(snapshot.ref.job, now)
        expires = snapshot.by_policy and not snapshot.pinned
        expires_at = given_up_at + KEPT.total_seconds() if expires else None
        advice = f"submit it again with the annotation `{RESUME_FROM}: {run.title}@{snapshot.ref.snapshot}`"
        text = f"{run.title}: {unfinished_text(now - snapshot.created.timestamp(), expires_at, advice)}"
        subject = EventSubject.at(run.owner_path, run.owner_uid)
        post_once(self._api, subject, EventReason.RESUMABLE, text, f"ended-{run.name.rpartition('-')[2]}")

    def _newest(self, record: PodRunRecord) -> RetentionCandidate | None:
        """Return the newest good snapshot of the last generation that has one."""
        generation = record.generation
        jobs = sorted(record.abandoned, key=record.abandoned.__getitem__)
        for job in reversed(jobs + [record.job] * generation.may_have_snapshot):
            inherited = generation.inherited if job == record.job else None
            snapshots = snapshots_of(self._opened(), job, f"kubernetes:{record.run.namespace}")
            for snapshot in reversed(snapshots):
                is_left_out = inherited and inherited.leaves_out(
                    snapshot.ref.snapshot, snapshot.created.timestamp()
                )
                if snapshot.good and not is_left_out:
                    return snapshot
        return None


def _ended(record: PodRunRecord | None, *, cause: OutcomeCause | None, now: float) -> PodRunRecord | None:
    """:param cause: None if the run has succeeded. Its owner may be deleted soon, so that is recorded."""
    if record is None or record.ended_at:
        return record
    is_counted = cause and _has_begun(record) and not _may_have_finished(record, cause)
    return replace(
        record.anew(now) if record.generation.may_have_snapshot else record,
        ended_at=now,
        end_cause=cause.value if cause and is_counted else "",
        has_completed=record.has_completed or cause is None,
    )
