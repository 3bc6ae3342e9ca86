"""Where `resume_job` looks for a job's snapshots, and in which order it tries them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.recovery.fallback import RECOVERY, restore_newest
from cw_snapshot.coordinator.recovery.resume.attempts import (
    NotResumedError,
    ResumeResult,
    StrictlyNotResumedError,
    resume,
)
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import KeyNeededError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources

RestoreOne = Callable[[SnapshotRef, Repository], None]
"""Restores a job from one snapshot, or raises and leaves nothing behind."""


class SnapshotSource(Protocol):
    def restore_newest(self, job: str, restore: RestoreOne) -> ResumeResult:
        """Restore the newest snapshot that works. The result has none only if no work would be lost.

        :raises CwError: nothing was restored, although a snapshot may be good.
        """


@dataclass(frozen=True, slots=True)
class AllSnapshots:
    """A job's snapshots in the agents' caches, and then those in the repository.

    `attempts.resume` describes `owner`, `is_other_runs` and `strict`.
    """

    settings: Settings
    open_repository: Callable[[], Repository]
    """Is called only if no cached snapshot is restored."""
    owner: str | None
    log: Callable[[str], None]
    is_other_runs: Callable[[Commit], bool]
    asks_caches: bool
    silent: Collection[str] = ()
    """The nodes whose caches are not asked."""
    strict: bool = False

    def restore_newest(self, job: str, restore: RestoreOne) -> ResumeResult:
        cached = self._from_caches(job, restore)
        if cached.snapshot:
            return cached

        repository = self.open_repository()
        result = resume(
            repository,
            job,
            lambda ref: restore(ref, repository),
            self.log,
            self.owner,
            strict=self.strict,
            is_other_runs=self.is_other_runs,
        )
        # A start from the beginning would discard the work in a snapshot that only the caches have.
        if cached.failed and not result.snapshot:
            advice = "{snapshot}: {message} To go on without that snapshot: `cw-snapshot rm {snapshot}`"
            raise NotResumedError(job=job, evidence=[advice.format(**failure) for failure in cached.failed])
        return result

    def _from_caches(self, job: str, restore: RestoreOne) -> ResumeResult:
        if not self.asks_caches:
            return ResumeResult(job)
        from cw_snapshot.coordinator.recovery.resume import cached  # gRPC is slow to import

        def refuse_older(snapshot: str, error: CwError) -> None:
            if self.strict:
                evidence = [error.message, *error.evidence]
                raise StrictlyNotResumedError(job=job, snapshot=snapshot, evidence=evidence) from error

        # `open_repository` may ask for the passphrase at a terminal.
        with (
            dropping(KeyNeededError),
            cached.own_snapshots(self.settings, job, self.owner, self.silent) as sources,
        ):
            return cached.resume_from_caches(
                job, sources, restore, self.log, is_other_runs=self.is_other_runs, on_losing=refuse_older
            )
        return ResumeResult(job)


@dataclass(frozen=True, slots=True)
class ChosenSnapshots:
    """The snapshots that a recovery has chosen and checked, before it killed the job's surviving trees."""

    offered: RecoverySources
    commits: Sequence[Commit]
    """Newest first; at least one."""
    log: Callable[[str], None]

    def restore_newest(self, job: str, restore: RestoreOne) -> ResumeResult:
        restored = restore_newest(
            self.commits,
            lambda commit: restore(commit.ref, self.offered.repository),
            RECOVERY,
            on_passing_over=self._pass_over,
            switch_copy=self._use_stores_copy,
        )
        assert restored, "the last failure was raised"
        commit, _ = restored
        return ResumeResult(job, commit.snapshot)

    def _use_stores_copy(self, commit: Commit, error: CwError) -> bool:
        """Switch from a cached copy that may be damaged to the repository's. Return whether we did."""
        may_be_damaged = error.exit_code is ExitCode.INTEGRITY or isinstance(error, RestoreAbortedError)
        is_durable = any(
            offer.commit.snapshot == commit.snapshot and offer.level == "durable"
            for offer in self.offered.snapshots
        )
        if not (may_be_damaged and is_durable):
            return False
        has_switched = self.offered.repository.use_store_index(commit.snapshot)
        if has_switched:
            self.log(f"the cached copy of {commit.snapshot} can't be restored: {_in_short(error)}")
        return has_switched

    def _pass_over(self, commit: Commit, error: CwError) -> None:
        if commit is self.commits[-1]:
            raise error
        self.log(f"the newer {commit.snapshot} can't be restored: {_in_short(error)}")


def _in_short(error: CwError) -> str:
    return " ".join([error.message, *error.evidence[:1]])
