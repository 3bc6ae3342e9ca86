"""What a prune reads before it decides: the trash, the packs, and what the kept snapshots need.

The *trash* consists of *entries*: stored lists of the objects that earlier prunes have marked for deletion.
A snapshot is *kept* unless this prune's retention rules expire it. Checkpoints and versions of weights count
as snapshots here. `scan_repository` does the reading, and `prune_run.py` acts on its result.

A large repository is pruned in parts (`large/`). The `Repository` is then a view that shows one folder of
packs, or no packs at all for the part that prunes commits and manifests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from typing import Protocol

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionDecision, RetentionPolicy, apply_retention
from cw_snapshot.storage.catalog.retention_candidates import load_candidates
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import (
    EntriesChangingError,
    IntegrityError,
    ObjectUnreadableError,
    PruneRefusedError,
    RepositoryUpgradingError,
)
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks
from cw_snapshot.storage.maintenance.prune_options import PruneOptions
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage, scan_usage

_MAX_LISTINGS = 32
"""How often a prune lists a job again whose checkpoints or weights were replaced before it had read them."""


class UsageScanner(Protocol):
    """Finds what snapshots need, as `scan_usage` does."""

    def __call__(
        self,
        refs: Sequence[SnapshotRef],
        packs: StoredPacks,
        on_tree: Callable[[SnapshotRef, TreeUsage | IntegrityError], object],
        *,
        threads: int,
    ) -> set[SnapshotRef]: ...


@dataclass
class RepositoryScan:
    """What a prune has read of a repository before it decides what to delete: the packs, the marks for
    deletion, and what the snapshots need. None of it was read before the scan's recorded start time.
    """

    began: float
    """When the scan began, in seconds since this machine booted (`trash.boot_clock`)."""
    now: float
    """When the scan began, by the store's clock."""
    entries: list[TrashEntry]
    """The trash entries."""
    decisions: list[RetentionDecision]
    """The retention decision for each snapshot, if there are rules."""
    survey: UsageScanner = scan_usage
    listed: set[SnapshotRef] = field(default_factory=set)
    """The snapshots that a listing has shown so far."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of each pack in the store, by digest."""
    modified: dict[str, float] = field(default_factory=dict)
    """When each pack was stored, by the store's clock."""
    indexed: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """For each pack in the index: the stored size of its chunks, and whether it is *interim*, which means
    that the take which indexed it has not finished.
    """
    needed: ChunkMarks = field(default_factory=ChunkMarks)
    """The stored chunks that the kept snapshots need."""
    located: set[str] = field(default_factory=set)
    """Digests of the packs that a kept snapshot finds through its *locations*, its own lists of packs."""
    manifests: set[str] = field(default_factory=set)
    """Digests of the manifests of the kept snapshots."""
    shortcuts: set[str] = field(default_factory=set)
    """Names of the locations and metadata objects of the kept snapshots."""

    def keep(self, repository: Repository, refs: Sequence[SnapshotRef], threads: int) -> list[IntegrityError]:
        """Add what these snapshots need, and return the errors of what is damaged or missing.

        If one of them was deleted since the listing, its job is listed again, and the new snapshots are added
        too. This is for a publisher of weights, which replaces versions all the time. Its new versions reuse
        the deleted version's manifests, and it does not look whether their packs are marked.
        """
        problems: list[IntegrityError] = []

        def add(_: SnapshotRef, tree: TreeUsage | IntegrityError) -> None:
            if isinstance(tree, IntegrityError):
                problems.append(tree)
                return
            problems.extend(tree.problems)
            self.manifests.add(tree.node.digest)
            self.shortcuts.update(replace(tree.node.ref, locations=tree.locations).shortcuts)
            for use in tree.uses:
                self.needed.add(use.pack, use.entries)
                if use.locations:
                    self.located.add(use.pack.digest)

        marked = trash.named_packs(self.entries)
        deleted = self.survey(refs, StoredPacks(repository, marked, self.sizes), add, threads=threads)
        for _ in range(_MAX_LISTINGS):
            if not deleted:
                return problems
            listed: set[SnapshotRef] = set()
            for job in {ref.job for ref in deleted}:
                listed.update(repository.list_snapshots(job))
            newer = sorted(listed - self.listed)
            self.listed.update(newer)
            # Their packs may be younger than our list of packs, so the store is asked for each.
            deleted = self.survey(newer, StoredPacks(repository, marked), add, threads=threads)
        if deleted:
            raise EntriesChangingError(name=min(deleted).job, count=_MAX_LISTINGS)
        return problems


def scan_repository(
    repository: Repository,
    options: PruneOptions,
    *,
    log: Callable[[str], None],
    clock: Callable[[], float],
    survey: UsageScanner = scan_usage,
) -> RepositoryScan:
    """Read what a prune needs to know: the marks for deletion, the commits, the list of packs, each tree's
    manifest and locations, and the index objects.

    The store's time must be read before the commits are listed. A prune deletes only data that was marked for
    deletion long before that time. Every take that reused such data has committed by then, so its snapshot is
    in the listing, and the data is seen to be needed.

    :param clock: returns the store's time.
    :raises PruneRefusedError: something that a kept snapshot needs can't be read.
    """
    began = trash.boot_clock()
    now = clock()
    entries = read_own_trash(repository)
    # An entry whose read has failed may be intact. If we deleted it as damaged, we would take back marks that
    # another prune acts on.
    unread = [entry.damage.message for entry in entries if isinstance(entry.damage, ObjectUnreadableError)]
    if unread and not options.alone:
        raise PruneRefusedError(
            count=len(unread), evidence=[*unread, "if that lasts, a prune with --alone replaces them"]
        )

    refs = repository.list_snapshots()
    decisions = _retention_decisions(
        repository, [ref for ref in refs if options.job in (None, ref.job)], options.policy
    )
    expired = {decision.ref for decision in decisions if not decision.stays} | options.ignored
    scan = RepositoryScan(began, now, entries, decisions, survey, set(refs))
    for listed in repository.list_objects(layout.PACKS):
        digest = layout.digest_of(listed.name)
        if digest is not None:
            scan.sizes[digest] = listed.size
            scan.modified[digest] = listed.modified

    log(f"reading what data {len(refs)} snapshots need")
    problems = scan.keep(repository, [ref for ref in refs if ref not in expired], options.threads)

    def note_damage(error: IntegrityError) -> None:
        # A folder's view also reads the lists of chunks in unindexed packs. An error there matters only to a
        # tree that lacks chunks, and `scan.keep` has reported that.
        is_about_pack = str(error.fields.get("name")).startswith(layout.PACKS)
        if not is_about_pack:
            problems.append(error)

    # The second argument is applied to each index object's packs. `list` accepts them all.
    for packs in repository.iter_indexes(note_damage, list if repository.config.large else _unless_fence):
        for pack in packs:
            # A pack is interim only if every index object that lists it says so.
            _, interim_so_far = scan.indexed.get(pack.digest, (0, True))
            stored_bytes = int(pack.entries["stored"].sum(dtype=np.uint64))
            scan.indexed[pack.digest] = (stored_bytes, pack.interim and interim_so_far)
    if problems:
        raise PruneRefusedError(
            count=len(problems), evidence=sorted({problem.message for problem in problems})
        )
    return scan


def _unless_fence(packs: list[IndexedPack]) -> list[IndexedPack]:
    """Return an index object's packs, or refuse if it has none.

    An empty index object is the *fence*, with which `repo upgrade` begins to make the repository large. An
    ordinary prune must stop then, because it may move a chunk out of the folders that its tree relies on.
    """
    if not packs:
        raise RepositoryUpgradingError()
    return packs


def read_own_trash(repository: Repository, known: Collection[str] = ()) -> list[TrashEntry]:
    """Read the trash entries that concern the repository's `folders`. A view without any folder has no packs,
    and is concerned with manifests.
    """
    folders = repository.folders
    is_view_without_packs = folders is not None and not folders
    if is_view_without_packs:
        folders = frozenset({trash.MANIFEST_FOLDER, trash.HURRY_FOLDER})
    return trash.read_trash(repository.backend, repository.cipher, known, folders=folders)


def _retention_decisions(
    repository: Repository, refs: Sequence[SnapshotRef], policy: RetentionPolicy
) -> list[RetentionDecision]:
    if policy.empty:
        return []

    def refuse(error: IntegrityError) -> None:
        raise PruneRefusedError(count=1, evidence=[error.message]) from error

    return apply_retention(load_candidates(repository, refs, refuse), policy, datetime.now(timezone.utc))
