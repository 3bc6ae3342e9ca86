"""What a prune is asked to do, and what it reports."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.retention import RetentionDecision, RetentionPolicy
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.prune_plan import PrunePlan

GRACE = timedelta(days=1)


@dataclass(frozen=True)
class PruneOptions:
    policy: RetentionPolicy = field(default_factory=RetentionPolicy)
    job: str | None = None
    """The only job to which the retention rules apply; None for all jobs."""
    grace: timedelta = GRACE
    """How long an object stays after it was marked for deletion, so that running takes can finish."""
    most_unused: float = 0.1
    """The share of a pack, 0 to 1, that may be unneeded before its needed chunks are copied to a new pack."""
    repack_located: bool = False
    """Whether `most_unused` also applies to packs that a snapshot's stored lists of packs (its locations)
    name. Those lists are never updated, so restores must then search the repository's index, and the next
    takes store the moved chunks again. Implied by `alone`.
    """
    alone: bool = False
    """Whether the user promises that nothing else uses the repository during the prune. The waiting time
    between marking objects for deletion and deleting them may then be as short as zero, also for objects that
    earlier prunes marked.
    """
    dry_run: bool = False
    """Only report; write nothing."""
    threads: int = 2
    folders: tuple[str, ...] | None = None
    """Prune only these folders of a large repository, and leave its snapshots and manifests alone."""
    ignored: frozenset[SnapshotRef] = frozenset()
    """Snapshots whose data counts as unneeded. Only for a dry run, whose rules would delete them."""

    @property
    def at_once(self) -> bool:
        """Whether this prune deletes unneeded objects immediately, instead of marking them for a later prune
        to delete. True if nothing else uses the repository and the waiting time (`grace`) is zero.
        """
        return self.alone and not self.grace


@dataclass
class PruneResult:
    """What a prune did, or with `dry_run` what it would do."""

    decisions: list[RetentionDecision] = field(default_factory=list)
    """The retention decision for each snapshot, if there were rules."""
    removed: list[SnapshotRef] = field(default_factory=list)
    plan: PrunePlan = field(default_factory=PrunePlan)
    """Empty for a large repository, whose packs would not fit into memory."""
    deleted: int = 0
    """The number of deleted packs."""
    deleted_bytes: int = 0
    retained: int = 0
    """The number of objects that the store did not let us delete."""
    copied_bytes: int = 0
    """The size of the new packs, to which needed chunks were copied from packs that are to be deleted."""
    marked: int = 0
    """The number of packs that this run marked for deletion."""
    marked_bytes: int = 0
    waiting_bytes: int = 0
    """The size of the packs that an earlier prune has marked, and whose grace period is not over."""
    fresh_bytes: int = 0
    """The size of the unneeded chunks in packs so new that a take may still rely on them."""
    seconds_for_an_hour: float = 0.0
    """How long a prune needs at this speed, to scan the repository and to delete as many packs as were
    stored in the last hour.
    """
    interrupted: bool = False
    """Whether this prune stopped deleting early. It deletes a pack only if the needed chunks are also in
    other packs, and a concurrent prune may have marked those for deletion. The next prune deletes the rest.
    """
    full: CwError | None = None
    """The error, if the store was too full to finish marking objects for deletion or copying chunks to new
    packs. Once space is freed, the next prune does the rest.
    """
    problems: list[CwError] = field(default_factory=list)
    """The errors of chunks that could not be copied to a new pack. Their old packs stay as long as a snapshot
    needs them. In a large repository, also the errors of folders that were not pruned.
    """

    def add(self, other: PruneResult) -> None:
        """Add the result of another folder."""
        for name in COUNTS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.interrupted |= other.interrupted
        self.full = self.full or other.full
        self.problems += other.problems


COUNTS = (
    "deleted",
    "deleted_bytes",
    "retained",
    "copied_bytes",
    "marked",
    "marked_bytes",
    "waiting_bytes",
    "fresh_bytes",
    "seconds_for_an_hour",
)
"""The fields of a `PruneResult` that add up over folders."""
