"""Freeing unneeded data, concurrently with takes, restores and other prunes.

    look       the store's time, the trash, all commits and manifests, the index, all packs
    rules      delete the commits of snapshots that the retention rules expire
    delete     what an earlier run condemned, whose grace is over, and which nothing needs
    condemn    what nothing needs now, in a new trash entry; a later run deletes it
    copy       what is needed of packs that are mostly garbage; they are condemned, too
    merge      index objects

A store may be too full to accept a single byte, so we delete what we can before writing anything.

There are no locks: docs/internals/repository.md says why nothing is lost. May be killed at any
instant and run again.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog import pins, trash
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionDecision, RetentionPolicy
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import (
    IntegrityError,
    NoRoomToPruneError,
    PruneRefusedError,
    StoreFullError,
    StoreNotPermittedError,
)
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.merge_index import merge_indexes
from cw_snapshot.storage.maintenance.prune_plan import PackInfo, PackState, PruneLimits, PrunePlan, plan_prune
from cw_snapshot.storage.maintenance.prune_scan import RepositoryScan, scan_repository
from cw_snapshot.storage.maintenance.repack import repack
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.write.writer import WriterSizes

GRACE = timedelta(days=1)
_DELETERS = 8
"""Threads that delete: most of the time they wait for the store."""
_REPACK_BATCH = 256
"""Packs: up to 8 GiB."""


@dataclass(frozen=True)
class PruneOptions:
    policy: RetentionPolicy = field(default_factory=RetentionPolicy)
    job: str | None = None
    """The rules are for this job alone; None for all."""
    grace: timedelta = GRACE
    most_unused: float = 0.1
    """The share of garbage that a pack may hold before it is copied."""
    alone: bool = False
    """Nobody else uses the repository, so earlier grace periods need not be honoured."""
    dry_run: bool = False
    """Only report; write nothing."""
    threads: int = 2

    @property
    def at_once(self) -> bool:
        """Whether unneeded objects are deleted without being condemned first."""
        return self.alone and not self.grace


@dataclass
class PruneResult:
    """What was done, or with `dry_run` what would be."""

    verdicts: list[RetentionDecision] = field(default_factory=list)
    """The retention rules' verdicts, if there were rules."""
    removed: list[SnapshotRef] = field(default_factory=list)
    plan: PrunePlan = field(default_factory=PrunePlan)
    deleted: int = 0
    """Packs."""
    deleted_bytes: int = 0
    retained: int = 0
    """Objects that the store did not let us delete."""
    copied_bytes: int = 0
    """Size of the new packs."""
    condemned: int = 0
    """Packs."""
    condemned_bytes: int = 0
    interrupted: bool = False
    """Another prune has condemned what this one relied on: the next one deletes the rest."""
    full: StoreFullError | None = None
    """Why condemning or copying was incomplete. Once space is freed, the next run does the rest."""
    problems: list[IntegrityError] = field(default_factory=list)
    """Errors of chunks that could not be copied. Their packs stay as long as a snapshot needs them."""


def prune(
    repository: Repository,
    options: PruneOptions,
    *,
    sizes: WriterSizes | None = None,
    told: Callable[[str], None] = lambda _: None,
) -> PruneResult:
    """Apply the retention rules, if there are any, and free space.

    :param told: called with a human-readable description of the next step.
    :raises PruneRefusedError: something that snapshots need is damaged or missing; nothing was deleted.
    :raises NoRoomToCondemnError: the store is full, and stays so.
    :raises UsageError: the grace is shorter than writers rely on.
    """
    if options.grace < trash.SHORTEST_GRACE and not options.alone:
        shortest = trash.SHORTEST_GRACE.total_seconds()
        raise UsageError(
            what=f"a grace under {shortest:.0f} s is safe only while nobody else uses the repository"
        )
    return _PruneRun(repository, options, sizes, told).run()


class _PruneRun:
    def __init__(
        self,
        repository: Repository,
        options: PruneOptions,
        sizes: WriterSizes | None,
        told: Callable[[str], None],
    ) -> None:
        self._repository = repository
        self._backend = repository.backend
        self._options = options
        self._sizes = sizes
        self._told = told
        self._result = PruneResult()
        self._lock = threading.Lock()
        self._looked = 0.0
        """When the trash was last read, by `boot_clock`."""

    def run(self) -> PruneResult:
        result, options = self._result, self._options
        try:
            view = self._scan(options.policy)
        except PruneRefusedError:  # or another prune has moved it while we looked
            view = self._scan(options.policy)
        result.verdicts = view.verdicts
        result.plan = plan = plan_prune(self._pack_infos(view), self._limits())
        if options.dry_run:
            result.removed = [verdict.ref for verdict in result.verdicts if not verdict.stays]
            result.deleted, result.deleted_bytes = _total(plan.delete)
            result.condemned, result.condemned_bytes = _total([*plan.condemn, *_live(plan.copy)])
            result.copied_bytes = sum(pack.needed for pack in plan.copy)
            return result
        if self._delete_snapshots():
            # Some snapshots remain after all, and so does their data: the next run checks again.
            view.needed |= view.leaving
            view.manifests |= view.leaving_manifests
            result.plan = plan = plan_prune(self._pack_infos(view), self._limits())
        if plan.delete:
            self._told(f"freeing {len(plan.delete)} packs")
        gone = self._delete_due(view, plan)
        self._delete_orphans(view)
        try:
            self._mark_for_deletion(
                plan.condemn, [] if options.at_once else self._unreferenced_manifests(view)
            )
            # What they named is condemned again.
            self._delete_if_permitted(entry.name for entry in view.entries if entry.damage)
            self._repack(view, plan)
            if options.at_once and result.condemned:
                gone |= self._delete_repacked()
            with suppress(StoreFullError):  # unmerged indexes work too
                merge_indexes(self._repository, gone | _lost_packs(view))
        except StoreFullError as error:
            result.full = error
            if not (result.deleted or result.condemned or result.plan.waiting):  # else there will be room
                told = [f"deleted: {ref.job}/{ref.snapshot}" for ref in result.removed]
                raise NoRoomToPruneError(**error.fields, evidence=[*error.evidence, *told]) from error
        return result

    # --- deciding ---------------------------------------------------------------------------

    def _scan(self, policy: RetentionPolicy) -> RepositoryScan:
        view = scan_repository(
            self._repository,
            policy,
            self._options.job,
            threads=self._options.threads,
            told=self._told,
            clock=self._clock,
        )
        self._looked = view.looked
        return view

    def _clock(self) -> float:
        """The store's time, as far as it matters."""
        if self._options.at_once:
            return math.inf
        if self._options.dry_run:
            return time.time()
        try:
            return trash.store_clock(self._backend)
        except StoreFullError:  # it is not earlier than that of the newest object
            return max(found.modified for found in self._backend.list(""))

    def _limits(self) -> PruneLimits:
        return PruneLimits(
            grace=self._options.grace.total_seconds(),
            settled=trash.SHORTEST_GRACE.total_seconds(),
            most_unused=self._options.most_unused,
            at_once=self._options.at_once,
        )

    def _pack_infos(self, view: RepositoryScan) -> Iterable[PackInfo]:
        standing = self._pack_states(view)
        rows = {digest: row for row, digest in enumerate(view.index.packs)}
        needed, stored = view.index.pack_bytes(view.needed), view.index.pack_bytes()
        for digest, found in view.packs.items():
            row = rows.get(digest)
            yield PackInfo(
                digest=digest,
                size=found.size,
                age=max(0.0, view.now - found.modified),
                standing=standing.get(digest, PackState.SOUND),
                stored=None if row is None else int(stored[row]),
                needed=0 if row is None else int(needed[row]),
                interim=digest in view.index.interim_packs,
            )

    def _is_due(self, entry: TrashEntry, now: float) -> bool:
        grace = self._options.grace.total_seconds()
        if self._options.alone:  # also what was condemned while the store's clock was ahead
            return now >= min(entry.condemned, now) + grace
        return now >= entry.condemned + max(grace, entry.grace)

    def _pack_states(self, view: RepositoryScan) -> dict[str, PackState]:
        """The standing of condemned packs. Those of an unreadable entry are condemned again."""
        standing: dict[str, PackState] = {}
        for entry in sorted(view.entries, key=lambda entry: self._is_due(entry, view.now)):
            kind = PackState.DUE if self._is_due(entry, view.now) else PackState.CONDEMNED
            standing.update(dict.fromkeys(entry.packs, kind))
        return standing

    # --- deleting ---------------------------------------------------------------------------

    def _delete_snapshots(self) -> bool:
        """Delete the snapshots that the rules expire. Returns whether any remains."""
        going = [verdict.ref for verdict in self._result.verdicts if not verdict.stays]
        for ref in going:
            if pins.is_pinned(self._repository, ref):  # a moment ago
                continue
            with self._repository.deleting(ref) as record:
                if self._delete(ref.name):
                    self._result.removed.append(ref)
                else:
                    record["outcome"] = "retained"
        return len(self._result.removed) < len(going)

    def _delete_due(self, view: RepositoryScan, plan: PrunePlan) -> set[str]:
        """Delete packs and manifests that are due, then the emptied entries.

        Returns the digests of the packs that are gone.
        """
        result = self._result
        due = [entry for entry in view.entries if entry.damage is None and self._is_due(entry, view.now)]
        manifests = frozenset[str]().union(*(entry.manifests for entry in due)) - view.manifests
        if self._options.at_once:
            manifests |= set(self._unreferenced_manifests(view))
        packs = {layout.pack_name(pack.digest): pack.digest for pack in plan.delete}
        holders = {
            pack.digest for pack in self._pack_infos(view) if pack.needed and pack.standing is PackState.SOUND
        }
        gone: set[str] = set()

        def delete(name: str) -> None:
            if self._deletion_is_still_safe(view, holders) and self._delete(name) and name in packs:
                gone.add(packs[name])

        names = [*packs, *map(layout.manifest_name, manifests)]
        run_workers(PipelineMonitor(), names, lambda: delete, name="cw-delete", threads=_DELETERS)
        count, size = _total(pack for pack in plan.delete if pack.digest in gone)
        result.deleted, result.deleted_bytes = result.deleted + count, result.deleted_bytes + size
        if not result.interrupted and not result.retained:
            left = view.packs.keys() - gone
            for entry in due:
                if not entry.packs & left:
                    self._delete(entry.name)
        return gone

    def _delete_repacked(self) -> set[str]:
        """Delete what was copied a moment ago, if a second check finds the copies; returns the digests."""
        view = self._scan(RetentionPolicy())
        plan = plan_prune(self._pack_infos(view), self._limits())
        gone = self._delete_due(view, plan)
        left = [pack for pack in plan.delete if pack.digest not in gone]
        self._result.condemned, self._result.condemned_bytes = _total(left)
        return gone

    def _deletion_is_still_safe(self, view: RepositoryScan, holders: Set[str]) -> bool:
        """Whether what we delete is still unneeded: the packs that hold other copies are not condemned.

        Only another prune can have done that, and what it condemned stays for the shortest grace: so it is
        enough to check from time to time.
        """
        with self._lock:
            if not self._result.interrupted and trash.boot_clock() - self._looked > trash.trusted_seconds():
                self._looked = trash.boot_clock()
                known = {entry.name for entry in view.entries}
                fresh = trash.read_trash(self._backend, self._repository.sealer, known)
                self._result.interrupted = any(entry.damage or entry.packs & holders for entry in fresh)
            return not self._result.interrupted

    def _delete(self, name: str) -> bool:
        """Whether the object is gone."""
        try:
            self._backend.delete(name)
        except StoreNotPermittedError:  # an object lock, or append-only keys
            with self._lock:
                self._result.retained += 1
            return False
        return True

    # --- condemning -------------------------------------------------------------------------

    def _repack(self, view: RepositoryScan, plan: PrunePlan) -> None:
        """Copy the needed chunks and condemn their old packs. Works in batches, so a kill wastes little."""
        for at in range(0, len(plan.copy), _REPACK_BATCH):
            part = plan.copy[at : at + _REPACK_BATCH]
            self._told(f"copying what is needed out of {len(plan.copy) - at} packs")
            copied = repack(
                self._repository,
                view.index,
                view.needed,
                [pack.digest for pack in part],
                threads=self._options.threads,
                sizes=self._sizes,
            )
            self._result.copied_bytes += copied.stored_bytes
            self._result.problems += copied.problems
            self._mark_for_deletion([pack for pack in _live(part) if pack.digest in copied.packs])

    def _mark_for_deletion(self, packs: Sequence[PackInfo], manifests: Sequence[str] = ()) -> None:
        digests = [pack.digest for pack in packs]
        done = trash.mark_for_deletion(
            self._backend, self._repository.sealer, self._options.grace, digests, manifests
        )
        count, size = _total(packs[:done])
        self._result.condemned += count
        self._result.condemned_bytes += size

    def _unreferenced_manifests(self, view: RepositoryScan) -> list[str]:
        """Digests of manifests that no commit names, and no trash entry yet."""
        known = frozenset[str]().union(*(entry.manifests for entry in view.entries)) | view.manifests
        digests = (layout.digest_of(found.name) for found in self._older_than_grace(view, layout.MANIFESTS))
        return [digest for digest in digests if digest is not None and digest not in known]

    def _delete_orphans(self, view: RepositoryScan) -> None:
        """Delete orphaned objects."""
        strays = [probe.name for probe in self._older_than_grace(view, layout.PROBES)]
        noted = [(ref, pins.pin_name(ref)) for ref in pins.list_pins(self._repository)]
        noted += [(ref, layout.mark_name(ref.job, ref.snapshot)) for ref in bad_snapshots(self._repository)]
        self._delete_if_permitted(
            strays + [name for ref, name in noted if self._backend.head(ref.name) is None]
        )

    def _delete_if_permitted(self, names: Iterable[str]) -> None:
        """Delete small objects; one that is retained does no harm."""
        for name in names:
            with suppress(StoreNotPermittedError):
                self._backend.delete(name)

    def _older_than_grace(self, view: RepositoryScan, prefix: str) -> list[StoredObject]:
        """Objects that are older than the grace: no take that still runs has made them."""
        limit = view.now - self._options.grace.total_seconds()
        return [found for found in self._backend.list(prefix) if found.modified <= limit]


def _lost_packs(view: RepositoryScan) -> set[str]:
    """Digests of the packs that are indexed, and gone."""
    rows = enumerate(view.index.packs)
    return {digest for row, digest in rows if view.index.is_lost(row) and digest not in view.packs}


def _live(packs: Iterable[PackInfo]) -> list[PackInfo]:
    return [pack for pack in packs if pack.standing is PackState.SOUND]


def _total(packs: Iterable[PackInfo]) -> tuple[int, int]:
    """Number and bytes."""
    packs = list(packs)
    return len(packs), sum(pack.size for pack in packs)
