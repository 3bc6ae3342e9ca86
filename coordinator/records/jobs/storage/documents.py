"""What `ClusterJobStore` needs from the place where the records of jobs on several nodes are kept."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Literal

from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, Document

FOLDER = "cluster-jobs"
DocumentKind = Literal["record", "migration"]
HoldKind = Literal["lock", "returning"]
"""A start, take, restore or migration holds `lock`. A recovery or restart holds `returning`."""
DocumentChange = Callable[[Document | None], Document | None]
"""Returns the document that replaces its argument, which it must not modify; None stands for no document. If
it returns the argument itself, nothing is written.
"""


class JobDocuments(ABC):
    """Each job's record, open migration and holds, and the index of the jobs that may be running. Callers
    have checked the job ids.

    The methods that have a body describe the state directory, which is never away, and whose holds never
    expire.
    """

    # `ClusterJobStore` describes these three.
    shared = False
    is_remote = False
    locks_expire = False

    @abstractmethod
    def get(self, job: str, kind: DocumentKind) -> Document | None:
        """Return one of a job's documents; while the store is away, as it was last read."""

    @abstractmethod
    def place(self, job: str, kind: DocumentKind) -> str:
        """Return where a document is, for messages."""

    @abstractmethod
    def update(self, job: str, kind: DocumentKind, change: DocumentChange) -> None:
        """Change a document, and add the job to the index if it gets a record that is not `stopped`. `change`
        is called again whenever another writer was faster.

        :raises HoldLostError: another process has taken over one of our holds on the job.
        """

    def revise_migration(self, job: str, migration: Document) -> None:
        """Update a migration's document while its job is paused. In a shared store, :meth:`update` must have
        written that migration before the pause.
        """
        self.update(job, "migration", lambda _: migration)

    def write_or_defer(self, write: Callable[[], None]) -> Callable[[], None]:
        """Call `write` now, unless that could keep a paused job waiting. Return what is left to call once the
        job runs.
        """
        write()
        return lambda: None

    @abstractmethod
    def forget(self, job: str) -> None:
        """Delete all that is kept of a job. The caller holds its lock."""

    @abstractmethod
    def changed_at(self, job: str) -> float:
        """Return when a job's record was last written, in seconds since 1970."""

    @abstractmethod
    def names(self) -> list[str]:
        """Return the ids of all jobs that have a record, in order."""

    def claim_sweep(self, period: timedelta) -> bool:
        """Return whether this process is to look for long-ended jobs now."""
        return True

    # -- holds --------------------------------------------------------------------------

    @abstractmethod
    def hold(self, job: str, kind: HoldKind) -> AbstractContextManager[None]:
        """Hold a job for the block.

        :raises BusyError: somebody else does.
        """

    def hold_for_take(self, job: str) -> AbstractContextManager[None]:
        """Hold a job's lock; while the store is away, only against this machine's takes."""
        return self.hold(job, "lock")

    @abstractmethod
    def is_held(self, job: str, kind: HoldKind) -> bool:
        """Return whether somebody holds a job. Also True if that is unknown because the store is away."""

    def epoch(self, job: str) -> int:
        """Return the epoch that our holds on a job have got; 0 if we have none that could expire."""
        return 0

    def confirm(self, job: str, above: int = 0) -> int:
        """Prove that our holds on a job are still ours, by raising its epoch. Return :meth:`epoch`.

        :param above: the new epoch must be higher than this one, too.
        :raises HoldLostError: they are not.
        """
        return 0

    def hold_check(self, job: str) -> Callable[[], object] | None:
        """Return a call of :meth:`confirm` for a job, or None if holds can't expire."""
        return None

    # -- outages ------------------------------------------------------------------------

    def is_current(self, job: str) -> bool:
        """Return whether our last read of a job has shown what every machine has done to it."""
        return False

    def outage(self, job: str) -> ClusterStoreUnreachableError | None:
        """Return the store's error if our last read of a job was answered from this machine's copies.

        :param job: "" asks about our last listing of jobs.
        """
        return None

    def recorded_epoch(self, job: str) -> int:
        """Return the epoch that is stored with a job's record."""
        return 0

    # -- the index ----------------------------------------------------------------------

    @abstractmethod
    def candidates(self, has_ended: Callable[[str], bool]) -> set[str]:
        """Return the ids of the jobs that may be running. The cost does not grow with the ended ones."""

    def reading_ahead(self, jobs: Collection[str]) -> AbstractContextManager[None]:
        """As `ClusterStore.reading_ahead`, for the documents of these jobs."""
        return nullcontext()

    @abstractmethod
    def listed(self) -> set[str]:
        """Return the ids in the index as it is."""

    @abstractmethod
    def recent(self) -> set[str]:
        """Return the ids in the index, and those of recently ended jobs as far as they are remembered."""

    @abstractmethod
    def list_again(self, jobs: Iterable[str]) -> None:
        """Add jobs that were found running to the index. Never fails."""

    @abstractmethod
    def unlist(self, job: str, is_over: Callable[[], bool]) -> None:
        """Remove a job from the index, if `is_over`, which reads its record again, agrees. Never fails."""
