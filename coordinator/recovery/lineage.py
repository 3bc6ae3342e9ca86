"""Determines which snapshots a job may be recovered from. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, first_start_of
from cw_snapshot.coordinator.records.owners import owner_of, owner_of_commit
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.format.commit import Commit


def lineage(job: ClusterJob, commits: Sequence[Commit]) -> list[Commit]:
    """Return the snapshots that a job may be recovered from, newest first: those taken of its current
    incarnation, and of the incarnations that it descends from through restores.

    That excludes the snapshots of an earlier job with the same id, and those that were abandoned by restoring
    an older one.
    """
    candidates = [
        commit
        for commit in commits
        if len(commit.nodes) == len(job.nodes) and owner_of_commit(commit) == owner_of(job)
    ]
    candidates = [commit for commit in candidates if kind_of(commit) is EntryKind.SNAPSHOT]
    ancestors: list[Commit] = []
    incarnation = job.incarnation
    started = job.started
    origin = job.restored_from

    # Each round adds one incarnation's snapshots, and then goes to the one from which that was restored.
    while True:
        ancestors += [commit for commit in candidates if _identity(commit) == (incarnation, started)]
        candidates = [commit for commit in candidates if commit.incarnation < incarnation]
        snapshots = [commit.snapshot for commit in candidates]
        if origin in snapshots:
            # The restore has abandoned the snapshots that are newer than its origin.
            candidates = candidates[snapshots.index(origin) :]
        else:
            # If the origin is gone, the newest snapshot before it is the best guess.
            candidates = [commit for commit in candidates if _may_precede(commit, origin, job.first_started)]
        if not (origin and candidates):
            return ancestors
        incarnation, started = _identity(candidates[0])
        origin = _job_field(candidates[0], "restored_from")


def is_later(snapshot: str, commit: Commit) -> bool:
    """Return whether a snapshot, known only by its id, was taken after the snapshot that `commit`
    describes.
    """
    is_same_or_earlier = snapshot in (commit.snapshot, *commit.before)
    return not is_same_or_earlier and _timestamp(snapshot) >= _timestamp(commit.snapshot)


def _timestamp(snapshot: str) -> str:
    """Return the first part of a snapshot's id, which sorts by time."""
    return snapshot.partition("-")[0]


def _may_precede(commit: Commit, origin: str, run: str) -> bool:
    """Return whether the snapshot that `commit` describes may be an ancestor of the snapshot with the id
    `origin`.

    It must not be newer, and must be of the same job rather than an earlier one with that id: `run` is when
    the job was first started. A commit lists only the last few snapshots before it, so the timestamps in the
    snapshot ids are compared too.
    """
    is_newer = origin in commit.before or _timestamp(commit.snapshot) > _timestamp(origin)
    return not is_newer and run in ("", first_start_of(summary_of(commit).get("cluster_job") or {}))


def _identity(commit: Commit) -> tuple[int, str]:
    return commit.incarnation, _job_field(commit, "started")


def _job_field(commit: Commit, field: Literal["started", "restored_from"]) -> str:
    return str((summary_of(commit).get("cluster_job") or {}).get(field, ""))
