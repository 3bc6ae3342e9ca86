"""Resumes a job. `recover`, `resume-or-run`, standbys, the Slurm plugin and wrapped pods all call this.

A caller supplies where to look for snapshots, and a function that restores one onto its nodes or into its
containers. Everything else is the same for all: the order of the snapshots, the job's own checkpoints, and
what is counted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import (
    FAILED_AFTER_RESUME,
    LONGEST_UPGRADE,
    LastEnd,
    StartAnew,
)
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.accounting import record_resume
from cw_snapshot.coordinator.recovery.resume.attempts import ResumeResult
from cw_snapshot.coordinator.recovery.resume.sources import SnapshotSource
from cw_snapshot.errors import CwError
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError
from cw_snapshot.snapshot.files.later.own_checkpoints import OwnCheckpointIsNewerError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.restore.errors import SnapshotIncompleteError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.kubernetes.run_record import InheritedWork

_MOST_NAMED_FILES = 3


@dataclass(frozen=True, slots=True)
class Interruption:
    """How a job under the Slurm plugin, or in wrapped pods, has lost its nodes."""

    last_end: LastEnd
    cause: OutcomeCause
    occasion: str
    """As `CountedOutcome.occasion`."""
    newest_at: float = 0
    """When the take of its newest regular snapshot began, in seconds since 1970; 0 if that is unknown."""
    ended_at: float = 0
    """When its notice came; 0 without one."""
    ended_by: float | None = None
    """With the next, as in `RestoreRequest`."""
    restarted_at: float | None = None
    is_falling_back: bool = False
    """Whether it has just failed after a resume (`tries_older_snapshot`). The source must leave out the
    snapshot of that resume.
    """
    failed_snapshot: str = ""
    """That snapshot, for the source of wrapped pods."""
    inherited: InheritedWork | None = None
    """For that source too."""
    is_asked_for: bool = False
    """Whether its owner has asked for its snapshot. No checkpoint wins then: it may be of a run to undo."""

    def checkpoint_wins_after(self, commit: Commit, *, is_fallback: bool) -> float | None:
        """Return `RestoreRequest.checkpoint_wins_after` for this snapshot."""
        if self.is_asked_for:
            return None
        if self.is_falling_back:
            return 0
        end = self.last_end
        created = commit.created.timestamp()
        # `last_end` is about the newest snapshot. If that is lost or damaged, it is as if it had been missed.
        has_lost_save = end.is_saved and (is_fallback or created < self.ended_at)
        is_newest_regular = has_lost_save and 0 < self.newest_at <= created
        if created < self.newest_at or ((is_fallback or has_lost_save) and not is_newest_regular):
            return 0
        return replace(end, is_saved=end.is_saved and not has_lost_save).checkpoint_wins_after(self.ended_at)

    def count(self, settings: Settings, job: str, outcome: JobOutcome, cause: str, evidence: str) -> None:
        if outcome is JobOutcome.RESUMED and self.is_falling_back:
            return  # the resume that has failed was counted for this interruption
        counted = CountedOutcome(job, self.occasion, outcome, cause, runtime.time(), evidence)
        with dropping(CwError):
            count_outcome(open_store(settings), counted)


@dataclass(frozen=True, slots=True)
class ResumeOrder:
    job: str
    source: SnapshotSource
    files: FilePolicy
    redirect_to: Path | None = None
    interruption: Interruption | None = None
    """None for a job whose owner has asked for its snapshots. Those always win over its own checkpoints."""
    is_recovery: bool = False
    """Whether `recover` leads. It adds the job to the history itself, once it has timed the first step."""


def resume_job(
    order: ResumeOrder,
    restore: Callable[[RestoreRequest, Repository], RestoreReport],
    settings: Settings,
) -> ResumeResult:
    """Restore the job's newest snapshot that works, and count that. Without a snapshot in the result, nothing
    runs, and the caller may start the job from the top.

    :param restore: completes the request with the job's new place, and restores it. If it raises, it leaves
        nothing behind.
    :raises CwError: nothing was restored, and a start from the top would lose work or run the job twice.
    """
    result = _restore_newest(order, restore, settings)
    if result.objection and order.interruption and order.interruption.is_falling_back:
        why = f"{FAILED_AFTER_RESUME.why}, and no earlier snapshot can be used: {result.objection.why}"
        return replace(result, objection=replace(FAILED_AFTER_RESUME, why=why))
    return result


def _restore_newest(
    order: ResumeOrder, restore: Callable[[RestoreRequest, Repository], RestoreReport], settings: Settings
) -> ResumeResult:
    began = runtime.monotonic()
    interruption = order.interruption
    tried: list[SnapshotRef] = []
    commits: list[Commit] = []
    reports: list[RestoreReport] = []
    errors: dict[str, CwError] = {}

    def restore_one(ref: SnapshotRef, repository: Repository) -> None:
        tried.append(ref)
        request = RestoreRequest(ref, order.files, order.redirect_to)
        if interruption:
            commit = repository.read_commit(ref)
            commits.append(commit)
            _count_lost_save(order, settings, commits)
            wins_after = interruption.checkpoint_wins_after(commit, is_fallback=ref != tried[0])
            request = replace(
                request,
                commit=commit,
                checkpoint_wins_after=wins_after,
                ended_by=interruption.ended_by,
                restarted_at=interruption.restarted_at,
            )
        try:
            reports.append(restore(request, repository))
        except CwError as error:
            # The job's status has said that it would start from the top, so no older snapshot is tried.
            if error.code == SnapshotIncompleteError.code and interruption:
                error.blames = Blame.JOB
            errors[ref.snapshot] = error
            raise
        if not order.is_recovery:
            record_resume(settings, repository, reports[0], runtime.monotonic() - began)

    try:
        result = order.source.restore_newest(order.job, restore_one)
    except CwError as error:
        objection = _objection_in(error, tried[-1].snapshot, interruption) if tried else None
        if objection is None:
            raise
        newest = tried[0].snapshot
        if newest != tried[-1].snapshot and newest in errors:
            objection = _after_failed_snapshot(objection, newest, errors[newest])
        return ResumeResult(order.job, why=objection.why, objection=objection)

    if not result.snapshot:
        _count_lost_save(order, settings, commits)
        cause = OutcomeCause.RESTORE_FAILED if tried else OutcomeCause.NO_SNAPSHOT
        return replace(result, objection=StartAnew(cause, result.why))
    if interruption:
        interruption.count(settings, order.job, JobOutcome.RESUMED, interruption.cause, result.snapshot)
    return replace(result, report=reports[0])


def _objection_in(error: CwError, snapshot: str, interruption: Interruption | None) -> StartAnew | None:
    """Return why a snapshot's refusal starts the job from the top; None for any other error."""
    # An agent's error arrives as another class.
    if error.code == FilesChangedError.code and interruption:
        why = f"its files are not as at its snapshot {snapshot}: {_changed_files(error)}"
        return StartAnew(OutcomeCause.FILES_CHANGED, why)
    if error.code == SnapshotIncompleteError.code and interruption:
        return StartAnew(
            OutcomeCause.INCOMPLETE, f"its snapshot {snapshot} is incomplete: {error.evidence[0]}"
        )
    if error.code == OwnCheckpointIsNewerError.code:
        why = f"its own checkpoint {error.evidence[0]} is newer than its snapshot {snapshot}"
        return StartAnew(OutcomeCause.OWN_CHECKPOINT, why)
    return None


def _after_failed_snapshot(objection: StartAnew, newest: str, error: CwError) -> StartAnew:
    """Blame the newest snapshot's failure. The job's files and checkpoints have rightly moved on since the
    older one, and the newest may work on other nodes.
    """
    failure = f"its snapshot {newest} has failed to restore ({error.message.rstrip('.')})"
    cause = OutcomeCause.FILES_CHANGED if error.blames == Blame.FILES else OutcomeCause.RESTORE_FAILED
    return StartAnew(cause, f"{failure}, and the one before can't be used: {objection.why}")


def _changed_files(error: CwError) -> str:
    """Return the first lines of a refusal, without their advice on `--files`, which such a job can't give."""
    return first_names([line.partition("; ")[0] for line in error.evidence], _MOST_NAMED_FILES)


def _count_lost_save(order: ResumeOrder, settings: Settings, commits: Sequence[Commit]) -> None:
    """Count a cached save as missed if it is not among the snapshots that were found.

    :raises VersionDiffersError: the save is not lost. Its nodes are being upgraded, and still upload it.
    """
    interruption = order.interruption
    if not (interruption and interruption.last_end.is_cached):
        return
    if any(commit.created.timestamp() >= interruption.ended_at for commit in commits):
        return
    if runtime.time() - interruption.ended_at < LONGEST_UPGRADE:
        from cw_snapshot.coordinator.recovery.resume import cached  # gRPC is slow to import

        cached.refuse_caches_of_other_versions(settings, order.job)
    interruption.count(settings, order.job, JobOutcome.NOT_SAVED, OutcomeCause.UPLOAD_LOST, "")
