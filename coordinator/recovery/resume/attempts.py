"""Resume a job or start it, so that it survives being requeued.

The newest snapshot that is not marked as bad is restored. A damaged one is marked as bad, and the next older
one is tried. One that criu can't restore is marked only if an older one works: otherwise criu or this machine
may be at fault.

A job starts from scratch only when no remaining snapshot could be good. If a snapshot is refused because
files or the machine do not fit, or the store is unreachable, nothing is started: that would discard work.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.coordinator.host.signals import causing_signal
from cw_snapshot.coordinator.records.jobs.ids import is_named_for
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.catalog.bad_marks import mark_bad, quarantine_packs
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.owners import ROOT
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention_candidates import snapshots_of
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.known_chunks import previous_commit

_TRIES = 2
"""How often a snapshot is tried when criu fails, since memory may have been short only for a moment."""
_RUNS = {"job-runs", "job-out-of-sight", "part-of-job", "original-runs", "cluster-job-runs"}
RETRY_LATER = {*_RUNS, "nodes-may-run-job", "job-is-restored", "busy", "limit"}
RETRY_LATER |= {"hold-lost", "old-epoch", "cluster-store-unreachable"}
"""The error codes of a restore that mean that the job may still be running, that an agent has reached a
limit, or that the cluster's store is away. Any other snapshot would fail the same way.
"""
_NEWER_OR_ELSEWHERE = {"unsupported-format", "foreign-object", "index-damaged", "object-unreadable"}
_KEYS_AND_STATE = {
    "config-damaged",
    "key-damaged",
    "key-needed",
    "wrong-key",
    "not-encrypted",
    "state-damaged",
}
_NOT_THE_SNAPSHOTS_FAULT = _NEWER_OR_ELSEWHERE | _KEYS_AND_STATE | {"container-too-small", "start-refused"}
_NOT_THE_SNAPSHOTS_FAULT |= {"no-majority", "lease-held", "not-guarded"}
"""Error codes for which the snapshot is not at fault: a newer cw-snapshot, a healthy disk, the right key,
more memory or a repaired node can restore it. Falling back to an older snapshot would throw away work.
"""
_MISSING = "object-missing"
_REPAIRABLE = "chunk-missing"
"""The error code for missing chunks, which does not prove that a snapshot is damaged: the chunks may still be
in their packs, and missing only from the repository's index.
"""
_RESTORE_FAILED = (ExitCode.ABORTED, ExitCode.INTERNAL)
"""The exit codes of a restore that began and failed, whatever the cause."""


class NotResumedError(CwError):
    """Job {job} has snapshots, but none can be restored here; it was not started from scratch.

    Fix: resolve what blocks the newest snapshot; docs/guides/files.md has the choices for changed files. To
    start from the beginning anyway: `cw-snapshot run`, or another --job-id.
    """

    code = "not-resumed"
    exit_code = ExitCode.REFUSED


class StrictlyNotResumedError(CwError):
    """The newest good snapshot {snapshot} of job {job} can't be restored; with --strict no other is tried.

    Fix: resolve the reported problem, or omit --strict.
    """

    code = "strictly-not-resumed"
    exit_code = ExitCode.REFUSED


class OtherOwnersSnapshotsError(CwError):
    """The snapshots of job {job} belong to {others}, not to {owner}; nothing was started.

    Fix: to resume that job, give its --user. To start from the beginning: `cw-snapshot run`, or another
    --job-id.
    """

    code = "other-owners-snapshots"
    exit_code = ExitCode.NOT_PERMITTED


@dataclass(slots=True)
class ResumeResult:
    """The result of :func:`resume`: which snapshot was restored, and which failed before it."""

    job: str
    snapshot: str | None = None
    """The snapshot that the job resumed from; None if it started from scratch."""
    why: str = ""
    failed: list[dict[str, Any]] = field(default_factory=list)
    """The newer snapshots that could not be restored. Each has its id (`snapshot`), the error's `code` and
    `message`, and whether it was `marked` as damaged.
    """

    def to_json(self) -> dict[str, Any]:
        return {"job": self.job, "snapshot": self.snapshot, "why": self.why, "failed": self.failed}


def resume(
    repository: Repository,
    job: str,
    restore: Callable[[SnapshotRef], None],
    log: Callable[[str], None],
    owner: str | None = None,
    *,
    strict: bool = False,
) -> ResumeResult:
    """Restore the newest snapshot of a job that is not marked as bad, if there is one. If that fails, try
    older ones.

    :param restore: restores the job from one snapshot, or raises and leaves nothing behind.
    :param log: receives each snapshot's failure before the next is tried.
    :param owner: the job's owner. None means the owner of the job's snapshots if they all have the same, or
        else root.
    :raises CwError: the job runs, or may; or a snapshot needs another version of cw-snapshot.
    :raises NotResumedError, StrictlyNotResumedError: nothing was restored, and a fresh start would lose work.
    :raises OtherOwnersSnapshotsError: only other owners have snapshots under this job id.
    :raises StoreError: the store does not answer.
    """
    found, refused, dead = ResumeResult(job), list[str](), dict[SnapshotRef, dict[str, Any]]()
    for ref in newest_good(repository, job, owner):
        try:
            _restore_with_retries(restore, ref, log)
        except CwError as error:
            if concerns_all_snapshots(error) or (error.code == _MISSING and _is_complete(repository, ref)):
                raise
            if strict:
                raise StrictlyNotResumedError(
                    job=job, snapshot=ref.snapshot, evidence=[error.message, *error.evidence]
                ) from error
            damaged = error.exit_code is ExitCode.INTEGRITY and error.code != _REPAIRABLE
            marked = False
            if damaged:
                with suppress(CwError):  # a full store, for example: an older one may be good all the same
                    mark_bad(repository, ref)
                    marked = True
                    quarantine_packs(repository, [error])
            else:
                refused += [f"{ref.snapshot}: {error.message}", *error.evidence]
            failed = {
                "snapshot": ref.snapshot,
                "code": error.code,
                "message": error.message,
                "marked": marked,
            }
            found.failed.append(failed)
            if error.exit_code in _RESTORE_FAILED or error.code == _REPAIRABLE:
                dead[ref] = failed
            log(f"{ref.snapshot} can't be restored{', and is marked' if marked else ''}: {error}")
            continue
        for bad, failed in dead.items():
            with suppress(CwError):  # the job runs, whatever becomes of the mark
                mark_bad(repository, bad)
                failed["marked"] = True
                log(f"{bad.snapshot} is marked: {ref.snapshot} was restored where it failed")
        found.snapshot = ref.snapshot
        found.why = (
            f"{ref.snapshot} is the newest that can be restored" if found.failed else "it is the newest"
        )
        return found
    if refused:
        raise NotResumedError(job=job, evidence=refused)
    found.why = "no good snapshot is left" if found.failed else "there is no good snapshot"
    return found


def concerns_all_snapshots(error: CwError) -> bool:
    """Return whether a restore's error is not the snapshot's fault, so that no older one may be tried."""
    return bool(
        causing_signal(error)
        or error.code in RETRY_LATER | _NOT_THE_SNAPSHOTS_FAULT
        or error.exit_code in (ExitCode.UNREACHABLE, ExitCode.NOT_PERMITTED, ExitCode.USAGE)
    )


def newest_good(repository: Repository, job: str, owner: str | None = None) -> list[SnapshotRef]:
    """Return the snapshots of a job that are not marked as bad, newest first.

    :param owner: the job's owner. None means the only owner that the job id has had, or else root.
    :raises OtherOwnersSnapshotsError: only other owners have snapshots, so `owner` may be wrong.
    :raises WrongKindError: the id is the name of checkpoints or weights, so the job could never be taken.
    """
    found = snapshots_of(repository, job)
    if not found and (other := previous_commit(repository, job)):
        require_kind(other, EntryKind.SNAPSHOT)
    owners = sorted({one.owner for one in found})
    owner = owner or (owners[0] if len(owners) == 1 else ROOT)
    if owners and owner not in owners and not is_named_for(job, owner):
        raise OtherOwnersSnapshotsError(job=job, others=", ".join(owners), owner=owner)
    return [one.ref for one in reversed(found) if one.good and one.owner == owner]


def _is_complete(repository: Repository, ref: SnapshotRef) -> bool:
    """Return whether every manifest and pack that a snapshot needs is in the store as this machine sees it.

    If so, a node that reports one as missing is looking at another store, for example because a network file
    system is not mounted there.
    """
    try:
        for node in repository.read_commit(ref).nodes:
            TreeReader(repository, node.ref).check()
    except IntegrityError:
        return False
    return True


def _restore_with_retries(
    restore: Callable[[SnapshotRef], None], ref: SnapshotRef, log: Callable[[str], None]
) -> None:
    for _ in range(_TRIES - 1):
        try:
            return restore(ref)
        except CwError as error:
            if causing_signal(error) or error.exit_code is not ExitCode.ABORTED:
                raise
            log(f"{ref.snapshot} failed to restore, trying once more: {error.message}")
    return restore(ref)
