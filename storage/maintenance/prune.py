"""Pruning: deleting the data that no snapshot needs, concurrently with takes, restores and other prunes.

Data is first only marked for deletion, by naming it in a stored list (a trash entry). A later prune deletes
it after a grace period, in which running takes can finish. The steps of one prune:

    scan       read the store's time and the trash; list the packs; note what each tree needs of them
    rules      delete the commits of snapshots that the retention rules expire
    delete     delete what an earlier prune marked, if its grace period is over and nothing needs it
    mark       name what nothing needs now in a new trash entry
    repack     copy the needed chunks out of packs with too much unneeded data, and mark those packs too
    retire     where locations name such a pack, tell takes not to reuse it instead
    merge      merge small index objects

A store may be too full to accept a single byte, so we delete what we can before writing anything.

There are no locks: docs/internals/repository.md says why nothing is lost. A prune may be killed at any
instant and run again.

Manifests are not marked while they are younger than the grace period, because their take may still run.
Hints, and unneeded locations and metadata, are deleted without a mark once they are older than the grace
period: a reader that lacks them is only slower. The time of a full repository is estimated, too early but
never too late.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta, timezone
from itertools import chain, islice

import numpy as np

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog import pins, trash
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionDecision, RetentionPolicy, apply_retention
from cw_snapshot.storage.catalog.retention_candidates import load_candidates
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import (
    EntriesChangingError,
    IntegrityError,
    NoRoomToPruneError,
    PruneRefusedError,
    StoreFullError,
    StoreNotPermittedError,
)
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks
from cw_snapshot.storage.maintenance.index_pass import IndexPass, detached
from cw_snapshot.storage.maintenance.merge_index import merge_indexes
from cw_snapshot.storage.maintenance.prune_plan import PackInfo, PackState, PruneLimits, PrunePlan, plan_prune
from cw_snapshot.storage.maintenance.repack import repack
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage, scan_usage
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.write.stream_writer import WriterSizes

GRACE = timedelta(days=1)
_DELETERS = 8
"""Number of threads that delete objects. They mostly wait for the store."""
_MAX_LISTINGS = 32
"""How often a prune lists a name again whose entries were replaced before it had read them."""
_REPACK_BATCH = 256
"""How many partly unneeded packs (together up to 8 GiB) a prune handles at a time: it copies their needed
chunks to new packs, and then marks them for deletion. A prune that is killed loses only the work on one such
batch.
"""


@dataclass(frozen=True)
class PruneOptions:
    policy: RetentionPolicy = field(default_factory=RetentionPolicy)
    job: str | None = None
    """The only job to which the retention rules apply; None for all jobs."""
    grace: timedelta = GRACE
    most_unused: float = 0.1
    """The share of a pack, 0 to 1, that may be unneeded before its needed chunks are copied to a new pack."""
    repack_located: bool = False
    """Whether to repack also packs that locations name. Restores of those snapshots must then search the
    repository's index, and the next takes store the moved chunks again. Implied by `alone`.
    """
    alone: bool = False
    """Whether the user promises that nothing else uses the repository during the prune. The waiting time
    between marking objects for deletion and deleting them may then be as short as zero, also for objects that
    earlier prunes marked.
    """
    dry_run: bool = False
    """Only report; write nothing."""
    threads: int = 2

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
    interrupted: bool = False
    """Whether this prune stopped deleting early. It deletes a pack only if the needed chunks are also in
    other packs, and a concurrent prune may have marked those for deletion. The next prune deletes the rest.
    """
    full: StoreFullError | None = None
    """The error, if the store was too full to finish marking objects for deletion or copying chunks to new
    packs. Once space is freed, the next prune does the rest.
    """
    problems: list[IntegrityError] = field(default_factory=list)
    """The errors of chunks that could not be copied to a new pack. Their old packs stay as long as a snapshot
    needs them.
    """


def prune(
    repository: Repository,
    options: PruneOptions,
    *,
    sizes: WriterSizes | None = None,
    log: Callable[[str], None] = lambda _: None,
) -> PruneResult:
    """Delete the snapshots that the retention rules expire, if there are rules, and free the space of data
    that no snapshot needs.

    :param log: called with a human-readable description of the next step.
    :raises PruneRefusedError: something that snapshots need is damaged or missing; nothing was deleted.
    :raises NoRoomToPruneError: the store is full, and the prune could free nothing.
    :raises UsageError: `options.grace`, the wait between marking data for deletion and deleting it, is too
        short to be safe for running takes.
    """
    if options.grace < trash.SHORTEST_GRACE and not options.alone:
        shortest = trash.SHORTEST_GRACE.total_seconds()
        raise UsageError(
            what=f"--free-after under {shortest:.0f} s is safe only while nobody else uses the repository; "
            "if that is so, add --alone"
        )
    return _PruneRun(repository, options, sizes, log).run()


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
    decisions: list[RetentionDecision]
    """The retention decision for each snapshot, if there are rules."""
    listed: set[SnapshotRef] = field(default_factory=set)
    """The snapshots that a listing has shown so far."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of each pack in the store, by digest."""
    modified: dict[str, float] = field(default_factory=dict)
    """When each pack was stored, by the store's clock."""
    indexed: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """For each pack in the index, the stored size of its chunks, and whether it is interim."""
    needed: ChunkMarks = field(default_factory=ChunkMarks)
    """The stored chunks that the kept snapshots need."""
    located: set[str] = field(default_factory=set)
    """Digests of the packs that a kept snapshot finds through its locations."""
    manifests: set[str] = field(default_factory=set)
    """Digests of the manifests of the kept snapshots."""
    shortcuts: set[str] = field(default_factory=set)
    """Names of the locations and metadata objects of the kept snapshots."""

    def keep(self, repository: Repository, refs: Sequence[SnapshotRef], threads: int) -> list[IntegrityError]:
        """Add what these snapshots need, and return the errors of what is damaged or missing.

        If one was deleted since the listing, its name's newer entries count in its place. A publisher
        replaces versions all the time, and its new ones need the same chain without looking for marks.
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
        deleted = scan_usage(refs, StoredPacks(repository, marked, self.sizes), add, threads=threads)
        for _ in range(_MAX_LISTINGS):
            if not deleted:
                return problems
            listed = {ref for name in {ref.job for ref in deleted} for ref in repository.list_snapshots(name)}
            newer = sorted(listed - self.listed)
            self.listed.update(newer)
            # Their packs may be younger than our list of packs, so the store is asked for each.
            deleted = scan_usage(newer, StoredPacks(repository, marked), add, threads=threads)
        if deleted:
            raise EntriesChangingError(name=min(deleted).job, count=_MAX_LISTINGS)
        return problems


def scan_repository(
    repository: Repository,
    policy: RetentionPolicy,
    job: str | None,
    *,
    threads: int,
    log: Callable[[str], None],
    clock: Callable[[], float],
) -> RepositoryScan:
    """Read what a prune needs to know: the marks for deletion, the commits, the list of packs, each tree's
    manifest and locations, and the index objects.

    The store's time must be read before the commits are listed. A prune deletes only data that was marked for
    deletion long before that time. Every take that reused such data has committed by then, so its snapshot is
    in the listing, and the data is seen to be needed.

    :param job: the job whose snapshots the retention rules apply to; None for all jobs.
    :param clock: returns the store's time.
    :raises PruneRefusedError: something that a kept snapshot needs can't be read.
    """
    began = trash.boot_clock()
    now = clock()
    entries = trash.read_trash(repository.backend, repository.cipher)
    refs = repository.list_snapshots()
    decisions = _retention_decisions(repository, [ref for ref in refs if job in (None, ref.job)], policy)
    going = {decision.ref for decision in decisions if not decision.stays}
    scan = RepositoryScan(began, now, entries, decisions, set(refs))
    for found in repository.backend.list(layout.PACKS):
        if (digest := layout.digest_of(found.name)) is not None:
            scan.sizes[digest], scan.modified[digest] = found.size, found.modified
    log(f"reading what data {len(refs)} snapshots need")
    problems = scan.keep(repository, [ref for ref in refs if ref not in going], threads)
    for packs in repository.iter_indexes(problems.append):
        for pack in packs:
            interim = pack.interim and scan.indexed.get(pack.digest, (0, True))[1]
            scan.indexed[pack.digest] = int(pack.entries["stored"].sum(dtype=np.uint64)), interim
    if problems:
        raise PruneRefusedError(count=len(problems), evidence=sorted({p.message for p in problems}))
    return scan


def _retention_decisions(
    repository: Repository, refs: Sequence[SnapshotRef], policy: RetentionPolicy
) -> list[RetentionDecision]:
    if policy.empty:
        return []

    def refuse(error: IntegrityError) -> None:
        raise PruneRefusedError(count=1, evidence=[error.message]) from error

    return apply_retention(load_candidates(repository, refs, refuse), policy, datetime.now(timezone.utc))


class _PruneRun:
    def __init__(
        self,
        repository: Repository,
        options: PruneOptions,
        sizes: WriterSizes | None,
        log: Callable[[str], None],
    ) -> None:
        self._repository = repository
        self._backend = repository.backend
        self._options = options
        self._sizes = sizes
        self._log = log
        self._result = PruneResult()
        self._lock = threading.Lock()
        self._trash_read_at = 0.0
        """When the lists of objects marked for deletion (the trash) were last read, in seconds since boot."""

    def run(self) -> PruneResult:
        result, options = self._result, self._options
        try:
            scan = self._scan(options.policy)
        except PruneRefusedError:  # or another prune has moved it while we looked
            scan = self._scan(options.policy)
        result.decisions = scan.decisions
        result.plan = plan = plan_prune(self._pack_infos(scan), self._limits())
        if options.dry_run:
            result.removed = [decision.ref for decision in result.decisions if not decision.stays]
            result.deleted, result.deleted_bytes = _total(plan.delete)
            result.marked, result.marked_bytes = _total([*plan.mark, *_live(plan.copy)])
            result.copied_bytes = sum(pack.needed for pack in plan.copy)
            return result
        if remaining := self._delete_snapshots():
            # Some snapshots remain after all, and so does their data: the next run checks again.
            if problems := scan.keep(self._repository, remaining, options.threads):
                raise PruneRefusedError(count=len(problems), evidence=sorted({p.message for p in problems}))
            result.plan = plan = plan_prune(self._pack_infos(scan), self._limits())
        if plan.delete:
            self._log(f"freeing {len(plan.delete)} packs")
        gone = self._delete_due(scan, plan)
        self._delete_orphans(scan)
        try:
            self._mark_for_deletion(plan.mark, [] if options.at_once else self._unreferenced_manifests(scan))
            # Damaged entries can go: what they named was just marked again.
            self._delete_if_permitted(entry.name for entry in scan.entries if entry.damage)
            self._repack(scan, plan)
            self._retire(scan, plan)
            if options.at_once and result.marked:
                gone |= self._delete_repacked()
            with suppress(StoreFullError):  # unmerged indexes work too
                merge_indexes(self._repository, gone | _lost_packs(self._repository, scan))
        except StoreFullError as error:
            result.full = error
            if not (result.deleted or result.marked or result.plan.waiting):  # else there will be room
                deleted = [f"deleted: {ref.job}/{ref.snapshot}" for ref in result.removed]
                raise NoRoomToPruneError(**error.fields, evidence=[*error.evidence, *deleted]) from error
        return result

    # --- deciding ---------------------------------------------------------------------------

    def _scan(self, policy: RetentionPolicy) -> RepositoryScan:
        scan = scan_repository(
            self._repository,
            policy,
            self._options.job,
            threads=self._options.threads,
            log=self._log,
            clock=self._clock,
        )
        self._trash_read_at = scan.began
        return scan

    def _clock(self) -> float:
        """Return the time against which this prune measures the age of objects: normally the store's clock.

        Reading that clock needs a write, so a dry run uses this machine's clock, and on a full store the time
        of the newest object is used. A prune that deletes without waiting gets infinity, so that everything
        is old enough.
        """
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
            repack_located=self._options.repack_located or self._options.alone,
        )

    def _pack_infos(self, scan: RepositoryScan) -> Iterable[PackInfo]:
        state = self._pack_states(scan)
        for digest, size in scan.sizes.items():
            stored, interim = scan.indexed.get(digest, (None, False))
            yield PackInfo(
                digest=digest,
                size=size,
                age=max(0.0, scan.now - scan.modified[digest]),
                state=state.get(digest, PackState.LIVE),
                stored=stored,
                needed=scan.needed.stored_in(digest),
                interim=interim,
                located=digest in scan.located,
            )

    def _is_due(self, entry: TrashEntry, now: float) -> bool:
        grace = self._options.grace.total_seconds()
        if self._options.alone:  # also what was marked while the store's clock was ahead
            return now >= min(entry.marked, now) + grace
        return now >= entry.marked + max(grace, entry.grace)

    def _pack_states(self, scan: RepositoryScan) -> dict[str, PackState]:
        """Return for each pack that is marked for deletion whether it may be deleted yet. Packs whose mark
        can't be read are left out, and so get marked again.
        """
        state: dict[str, PackState] = {}
        for entry in sorted(scan.entries, key=lambda entry: self._is_due(entry, scan.now)):
            kind = PackState.DUE if self._is_due(entry, scan.now) else PackState.MARKED
            state.update(dict.fromkeys(entry.packs, kind))
        return state

    # --- deleting ---------------------------------------------------------------------------

    def _delete_snapshots(self) -> list[SnapshotRef]:
        """Delete the snapshots that the rules expire. Return those that could not be deleted."""
        going = [decision.ref for decision in self._result.decisions if not decision.stays]
        for ref in going:
            if pins.is_pinned(self._repository, ref):  # a moment ago
                continue
            with self._repository.deleting(ref) as record:
                if self._delete(ref.name):
                    self._result.removed.append(ref)
                else:
                    record["outcome"] = "retained"
        return sorted(set(going) - set(self._result.removed))

    def _delete_due(self, scan: RepositoryScan, plan: PrunePlan) -> set[str]:
        """Delete the packs and manifests that have been marked for deletion for long enough, then the lists
        of marks (trash entries) whose packs are all gone.

        Returns the digests of the packs that are gone.
        """
        result = self._result
        due = [entry for entry in scan.entries if entry.damage is None and self._is_due(entry, scan.now)]
        manifests = frozenset[str]().union(*(entry.manifests for entry in due)) - scan.manifests
        if self._options.at_once:
            manifests |= set(self._unreferenced_manifests(scan))
        packs = {layout.pack_name(pack.digest): pack.digest for pack in plan.delete}
        holders = {
            pack.digest for pack in self._pack_infos(scan) if pack.needed and pack.state is PackState.LIVE
        }
        gone: set[str] = set()

        def delete(name: str) -> None:
            if self._deletion_is_still_safe(scan, holders) and self._delete(name) and name in packs:
                gone.add(packs[name])

        names = [*packs, *map(layout.manifest_name, manifests)]
        _in_parallel(delete, names)
        count, size = _total(pack for pack in plan.delete if pack.digest in gone)
        result.deleted, result.deleted_bytes = result.deleted + count, result.deleted_bytes + size
        if not result.interrupted and not result.retained:
            left = scan.sizes.keys() - gone
            for entry in due:
                if not (entry.packs & left or entry.retired):
                    self._delete(entry.name)
        return gone

    def _delete_repacked(self) -> set[str]:
        """Delete the packs whose needed chunks were just copied to new packs, if a second scan of the
        repository finds the copies. Return the digests of the deleted packs.
        """
        scan = self._scan(RetentionPolicy())
        plan = plan_prune(self._pack_infos(scan), self._limits())
        gone = self._delete_due(scan, plan)
        left = [pack for pack in plan.delete if pack.digest not in gone]
        self._result.marked, self._result.marked_bytes = _total(left)
        return gone

    def _deletion_is_still_safe(self, scan: RepositoryScan, holders: Set[str]) -> bool:
        """Return whether this prune may go on deleting: no concurrent prune has marked one of `holders` for
        deletion, which are the digests of the packs that hold the chunks that snapshots need.

        A pack that gets marked still exists for at least `trash.SHORTEST_GRACE`, so the marks are read again
        only from time to time, not at each call.
        """
        with self._lock:
            if (
                not self._result.interrupted
                and trash.boot_clock() - self._trash_read_at > trash.trusted_seconds()
            ):
                self._trash_read_at = trash.boot_clock()
                known = {entry.name for entry in scan.entries}
                fresh = trash.read_trash(self._backend, self._repository.cipher, known)
                self._result.interrupted = any(entry.damage or entry.packs & holders for entry in fresh)
            return not self._result.interrupted

    def _delete(self, name: str) -> bool:
        """Delete an object, and return False if the store does not permit that."""
        try:
            self._backend.delete(name)
        except StoreNotPermittedError:  # an object lock, or append-only keys
            with self._lock:
                self._result.retained += 1
            return False
        return True

    # --- marking ----------------------------------------------------------------------------

    def _repack(self, scan: RepositoryScan, plan: PrunePlan) -> None:
        """Copy the needed chunks to new packs, and mark the old packs for deletion. Works in batches, so that
        a kill wastes little.
        """
        left = {pack.digest: pack for pack in plan.copy}
        found = chain.from_iterable(IndexPass(self._repository, lambda _: None) if left else ())
        wanted = (detached(pack) for pack in found if pack.digest in left)
        while left and (part := list(islice(wanted, min(len(left), _REPACK_BATCH)))):
            self._log(f"copying the data that snapshots still need out of {len(left)} packs")
            infos = [left.pop(pack.digest) for pack in part]
            copied = repack(
                self._repository, part, scan.needed, threads=self._options.threads, sizes=self._sizes
            )
            self._result.copied_bytes += copied.stored_bytes
            self._result.problems += copied.problems
            self._mark_for_deletion([pack for pack in _live(infos) if pack.digest in copied.packs])

    def _retire(self, scan: RepositoryScan, plan: PrunePlan) -> None:
        """Tell takes not to reuse the packs of which little is needed, and delete the earlier lists of such
        packs that no longer name any.
        """
        sparse = {pack.digest for pack in plan.retire}
        new = sparse - trash.retired_packs(scan.entries)
        trash.retire(self._backend, self._repository.cipher, self._options.grace, sorted(new))
        self._delete_if_permitted(e.name for e in scan.entries if e.retired and not e.retired & sparse)

    def _mark_for_deletion(self, packs: Sequence[PackInfo], manifests: Sequence[str] = ()) -> None:
        digests = [pack.digest for pack in packs]
        done = trash.mark_for_deletion(
            self._backend, self._repository.cipher, self._options.grace, digests, manifests
        )
        count, size = _total(packs[:done])
        self._result.marked += count
        self._result.marked_bytes += size

    def _unreferenced_manifests(self, scan: RepositoryScan) -> list[str]:
        """Return the digests of the manifests that no kept snapshot uses, that are too old to belong to a
        running take, and that are not yet marked for deletion.
        """
        known = frozenset[str]().union(*(entry.manifests for entry in scan.entries)) | scan.manifests
        digests = (layout.digest_of(found.name) for found in self._older_than_grace(scan, layout.MANIFESTS))
        return [digest for digest in digests if digest is not None and digest not in known]

    def _delete_orphans(self, scan: RepositoryScan) -> None:
        """Delete the leftovers that no snapshot depends on, and that therefore need no mark: old probes and
        hints, old locations and metadata that no kept snapshot names, and the markers (protected from
        deletion, or bad) of snapshots that no longer exist.
        """
        strays = [
            found.name
            for prefix in (layout.PROBES, layout.HINTS, layout.LOCATIONS, layout.METADATA)
            for found in self._older_than_grace(scan, prefix)
            if found.name not in scan.shortcuts
        ]
        noted = [(ref, pins.pin_name(ref)) for ref in pins.list_pins(self._repository)]
        noted += [(ref, layout.mark_name(ref.job, ref.snapshot)) for ref in bad_snapshots(self._repository)]
        self._delete_if_permitted(
            strays + [name for ref, name in noted if self._backend.head(ref.name) is None]
        )

    def _delete_if_permitted(self, names: Iterable[str]) -> None:
        """Delete objects, and ignore refusals: keeping such an object does no harm."""

        def delete(name: str) -> None:
            with suppress(StoreNotPermittedError):
                self._backend.delete(name)

        _in_parallel(delete, list(names))

    def _older_than_grace(self, scan: RepositoryScan, prefix: str) -> list[StoredObject]:
        """List the objects below `prefix` that are too old to belong to a running take: older than `grace`,
        the time that this prune allows a take to last.
        """
        limit = scan.now - self._options.grace.total_seconds()
        return [found for found in self._backend.list(prefix) if found.modified <= limit]


def _in_parallel(delete: Callable[[str], None], names: Sequence[str]) -> None:
    if threads := min(_DELETERS, len(names)):
        run_workers(PipelineMonitor(), names, lambda: delete, name="cw-delete", threads=threads)


def _lost_packs(repository: Repository, scan: RepositoryScan) -> set[str]:
    """Return the digests of the packs that are indexed but do not exist. The packs are listed again, because
    a take may have stored and indexed some since the scan listed them.
    """
    lost = scan.indexed.keys() - scan.sizes.keys()
    if lost:
        lost.difference_update(
            layout.digest_of(found.name) for found in repository.backend.list(layout.PACKS)
        )
    return lost


def _live(packs: Iterable[PackInfo]) -> list[PackInfo]:
    return [pack for pack in packs if pack.state is PackState.LIVE]


def _total(packs: Iterable[PackInfo]) -> tuple[int, int]:
    """Return the number of packs and their total size in bytes."""
    packs = list(packs)
    return len(packs), sum(pack.size for pack in packs)
