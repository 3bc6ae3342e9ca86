"""Find the snapshots from which a job can still be recovered, in the store and in the caches of
living nodes.

"The store" here is the repository's directory or bucket. A cached snapshot is described by its pin, a file
that also has copies of the `small` objects: the repository's config and keys, and on some nodes the commit.
So it can be restored without the store. `inventory.py` says more about pins.

How long the store is waited for depends on the caches:

- They have no restorable snapshot: until the store answers or fails.
- The store is known to have a newer one, or only nodes that the job has left have theirs: at least 30 s.
- Otherwise: the caller's `patience`, by default a second. A recovery waits 2 minutes if the job did not come
  from the cached snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Literal, TypeVar

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.caches.inventory import SHORT_TIMEOUT, CacheInventory, PinnedSnapshot
from cw_snapshot.coordinator.cluster.caches.snapshots import in_order_with_cached, is_visible
from cw_snapshot.coordinator.config.open_repository import configured_keys, repository_name, repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import DURABLE, PARTNER, SUPERSEDED
from cw_snapshot.coordinator.dataplane.cache.pins import config_and_keys, is_same_repository
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.repository import CachedRepository
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS, Backend
from cw_snapshot.storage.backends.urls import backend_modules, open_backend
from cw_snapshot.storage.catalog.order import placeholder_commit
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    IntegrityError,
    RepositoryNotFoundError,
    SnapshotNotFoundError,
    StoreError,
)
from cw_snapshot.storage.format.commit import Commit, SnapshotRef, check_identity, is_snapshot_id

_STORE_TIMEOUT = timedelta(seconds=1)
_NEWER_SNAPSHOT_TIMEOUT = timedelta(seconds=30)
"""How long a recovery waits for the store to answer if it has, or may have, a newer snapshot than the nodes'
caches.
"""
_STORE_FAILED = (StoreError, RepositoryNotFoundError, IntegrityError, TimeoutError)
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class RecoverySnapshot:
    commit: Commit
    level: Literal["durable", "recoverable"]


@dataclass(frozen=True, slots=True)
class RecoverySources:
    snapshots: list[RecoverySnapshot]
    """The usable snapshots, newest first."""
    notes: list[str]
    """Messages for the user about newer snapshots that were passed over, or may have been."""
    repository: CachedRepository
    """The repository from which a recovery restores the snapshots that were found. It reads from the nodes'
    caches first.
    """
    outdated: bool = False
    """Whether the store, which did not answer, is known to have a newer snapshot than these."""
    complete: bool = True
    """Whether the store and all caches have answered, so that waiting longer would find no more."""
    unusable: Collection[str] = ()
    """The snapshots that `notes` names as passed over."""


@contextmanager
def recovery_sources(
    settings: Settings,
    cluster: Cluster,
    job: str,
    alive: Sequence[str],
    patience: timedelta = _STORE_TIMEOUT,
    *,
    members: Collection[str] | None = None,
) -> Iterator[RecoverySources]:
    """Find the snapshots from which a job can be recovered, in the store and in the caches of the nodes
    `alive`. Yield them, newest first, with a repository to read them from.

    :param patience: how long to wait for the store if the caches have the newest snapshot.
    :param members: the job's nodes; None for all of `alive`. Later takes do not update the cache of a node
        that the job has left, so that cache may be stale.
    :raises CwError: the store fails and the caches have nothing, or the keys don't open the repository.
    """
    check_identity("job id", job)
    gaps = _SearchGaps()
    store = _TimedStoreRequests(patience, gaps)
    survey = _survey(settings, cluster, job, alive, alive if members is None else members, store, gaps)
    search = _SnapshotSearch(survey, store, gaps)
    snapshots = search.find_usable()
    with _open_through_caches(survey, search.locations) as repository:
        yield RecoverySources(snapshots, gaps.notes, repository, gaps.outdated, gaps.complete, gaps.unusable)


@dataclass(slots=True)
class _SearchGaps:
    """Collects what a search has missed or passed over. `RecoverySources` describes the fields."""

    notes: list[str] = field(default_factory=list)
    outdated: bool = False
    complete: bool = True
    unusable: set[str] = field(default_factory=set)

    def pass_over(self, snapshot: str, why: str) -> None:
        self.unusable.add(snapshot)
        self.notes.append(f"snapshot {snapshot} can't be used: {why}")


class _TimedStoreRequests:
    """Runs requests to the store in the background, and gives up on one if the caches can do without it."""

    def __init__(self, patience: timedelta, gaps: _SearchGaps) -> None:
        self.patience = patience
        self._gaps = gaps
        self._asked_at = 0.0

    def start(self, request: Callable[[], _T]) -> Future[_T]:
        self._asked_at = runtime.monotonic()
        return runtime.in_background(request)

    def wait_for(self, answer: Future[_T], cached: Sequence[object], *, newer: bool) -> _T | None:
        """Return the answer to the last request. If the store fails or is late, and the nodes' caches have
        snapshots (`cached`), note that gap and return None.

        :param newer: the store is thought to have a newer snapshot than these, so wait longer for it.
        """
        if not cached:
            return answer.result()
        limit = max(self.patience, _NEWER_SNAPSHOT_TIMEOUT if newer else timedelta()).total_seconds()
        try:
            return answer.result(max(0, self._asked_at + limit - runtime.monotonic()))
        except _STORE_FAILED as error:
            why = getattr(error, "message", f"no answer within {limit:g} s").rstrip(".")
            caveat = ", although the repository has a newer snapshot" if newer else ""
            self._gaps.outdated |= newer
            self._gaps.complete = False
            self._gaps.notes.append(
                f"the repository could not be asked ({why}): only cached snapshots count{caveat}"
            )
            return None


@dataclass(frozen=True, slots=True)
class _StoreListing:
    store: Backend
    small: dict[str, str]
    """The repository's config and key objects, by name."""
    snapshots: set[str]
    bad: set[str]
    """The ids of the snapshots that are marked as bad."""


def _list_store(url: str, job: str) -> _StoreListing:
    def snapshot_ids(prefix: str) -> set[str]:
        names = (stored.name.rpartition("/")[2] for stored in store.list(f"{prefix}{job}/"))
        return set(filter(is_snapshot_id, names))

    store = open_backend(url)
    small = runtime.in_background(partial(config_and_keys, store))
    snapshots = runtime.in_background(partial(snapshot_ids, layout.SNAPSHOTS))
    bad = runtime.in_background(partial(snapshot_ids, layout.BAD))
    if store.head(layout.CONFIG) is None:
        raise RepositoryNotFoundError(store=store.location)
    return _StoreListing(store, small.result(), snapshots.result(), bad.result())


def _is_kept_current(snapshot: PinnedSnapshot, members: Collection[str]) -> bool:
    """Return whether a cached snapshot is on a node whose cache every later take of the job would have
    updated. If so, the cache shows whether there is a newer snapshot: its take would have removed this one,
    or flagged it as outdated.

    Takes update the caches of the job's own nodes (`members`). For a job on a single node, which is now dead,
    they also updated the node that kept the second copy.
    """
    if any(node in members for node in snapshot.nodes):
        return True
    return PARTNER in snapshot.flags and len(snapshot.nodes) == 1


def _survey_caches(
    cluster: Cluster, alive: Sequence[str], job: str, listing: Future[_StoreListing]
) -> CacheInventory:
    """Ask the nodes what they cache. Wait for slow nodes only if nothing else can offer a snapshot."""
    inventory = CacheInventory(cluster, alive, job, SHORT_TIMEOUT)
    if not inventory.errors:
        return inventory
    if any(map(inventory.is_complete, inventory.pinned.values())):
        return inventory
    store_error = listing.exception()  # waits for the listing to end
    if store_error:
        return CacheInventory(cluster, alive, job, CALL_TIMEOUT)
    return inventory


@dataclass(frozen=True, slots=True)
class _SourceSurvey:
    """What the store and the caches list for a job."""

    url: str
    job: str
    listing: _StoreListing | None
    """None if the store has failed or is late. The caches then have a snapshot that can be restored."""
    inventory: CacheInventory
    pinned: list[PinnedSnapshot]
    """The cached snapshots of this repository."""
    config_and_keys: dict[str, str]
    opened: Repository
    """The repository, opened from `config_and_keys` without another request to the store."""


def _survey(
    settings: Settings,
    cluster: Cluster,
    job: str,
    alive: Sequence[str],
    members: Collection[str],
    store: _TimedStoreRequests,
    gaps: _SearchGaps,
) -> _SourceSurvey:
    """Ask the store and the nodes' caches in parallel."""
    url = repository_url(settings)
    for module in backend_modules(url):
        with dropping(ImportError):  # the listing reports it
            import_module(module)  # slow, so do it before the store's time limit starts
    pending_listing = store.start(partial(_list_store, url, job))

    inventory = _survey_caches(cluster, alive, job, pending_listing)
    gaps.notes += [f"the cached snapshot of {take} is damaged" for take in sorted(inventory.damaged)]
    for node, error in inventory.errors.items():
        gaps.notes.append(f"the cache of {node} could not be asked: {error.message}")
        gaps.complete = False

    # Wait for the store. What the caches can restore decides for how long.
    pinned = [snapshot for _, snapshot in sorted(inventory.pinned.items())]
    restorable = [
        snapshot
        for snapshot in pinned
        if snapshot.pin.repository == repository_name(settings) and inventory.is_complete(snapshot)
    ]
    if not any(_is_kept_current(snapshot, members) for snapshot in restorable):
        # These caches may be stale, so only the store can tell whether there is a newer snapshot.
        store.patience = max(store.patience, _NEWER_SNAPSHOT_TIMEOUT)
    all_are_superseded = all(SUPERSEDED in snapshot.flags for snapshot in restorable)
    listing = store.wait_for(pending_listing, restorable, newer=all_are_superseded)

    small = listing.small if listing else restorable[-1].pin.small
    ours = [snapshot for snapshot in pinned if is_same_repository(snapshot.pin.small, small)]
    offline = NearestFirstBackend(url, CacheLocations(job, peers={}, objects={}, small=small, whole=True))
    opened = Repository.open(offline, configured_keys(settings))
    return _SourceSurvey(url, job, listing, inventory, ours, small, opened)


class _SnapshotSearch:
    """Reads the commits of the surveyed snapshots, and finds out which of them can be restored."""

    def __init__(self, survey: _SourceSurvey, store: _TimedStoreRequests, gaps: _SearchGaps) -> None:
        self._survey = survey
        self._store = store
        self._gaps = gaps
        self.locations: dict[str, CacheLocations] = {}
        """Where the objects of each snapshot that can be restored from the caches are, by snapshot id."""

    def find_usable(self) -> list[RecoverySnapshot]:
        """Return the usable snapshots, newest first. Note why newer ones can't be used."""
        listing = self._survey.listing
        flagged_durable = {pinned.pin.snapshot for pinned in self._survey.pinned if DURABLE in pinned.flags}
        durable = listing.snapshots if listing else flagged_durable
        faults = dict.fromkeys(listing.bad if listing else (), "it is marked as bad")
        # A snapshot that a cache flags as durable, but the store does not list, has been deleted.
        deleted = flagged_durable - durable
        commits = self._cached_commits(durable, deleted, faults)
        if listing:
            self._add_stored_commits(listing, commits, faults)
        visible = list(filter(is_visible, commits.values()))
        in_store = [commit for commit in visible if commit.snapshot in durable]
        only_cached = [commit for commit in visible if commit.snapshot not in durable]
        usable: list[RecoverySnapshot] = []
        for commit in reversed(in_order_with_cached(in_store, only_cached)):
            if commit.snapshot not in faults:
                usable.append(
                    RecoverySnapshot(commit, "durable" if commit.snapshot in durable else "recoverable")
                )
            elif not usable:  # report a faulty snapshot only if it is newer than every usable one
                self._gaps.pass_over(commit.snapshot, faults[commit.snapshot])
        return usable

    def _cached_commits(
        self, durable: Collection[str], deleted: Collection[str], faults: dict[str, str]
    ) -> dict[str, Commit]:
        """Return the cached commits by snapshot id. Add to `faults` why a snapshot can't be restored."""
        commits = {}
        for pinned in self._survey.pinned:
            snapshot = pinned.pin.snapshot
            if snapshot in deleted:
                continue
            in_store = self._survey.listing is not None and snapshot in durable
            if not pinned.pin.has_commit:
                if not in_store:
                    self._gaps.pass_over(snapshot, "no living node has its commit object")
                continue
            try:
                commits[snapshot] = pinned.pin.pending_commit(self._survey.opened.cipher)
            except IntegrityError as error:
                self._gaps.unusable.add(snapshot)
                self._gaps.notes.append(f"in the caches: {error.message}")
                continue
            fault = self._record_locations(pinned, commits[snapshot], in_store=in_store)
            if fault:
                faults[snapshot] = fault
        return commits

    def _record_locations(self, pinned: PinnedSnapshot, commit: Commit, *, in_store: bool) -> str:
        """Add a cached snapshot to `locations`, if its restore needs no index from the
        store. Return why the snapshot can't be restored, or "" if it can.
        """
        pin = pinned.pin
        lost_trees = [commit.nodes[tree] for tree in pinned.lost_trees]
        missing = {name: pin.objects[name] for name in self._survey.inventory.missing(pin)}
        # A tree that the caches have lost may have been uploaded. Its manifest is uploaded after its other
        # objects, so it is enough to look for that.
        missing |= {layout.manifest_name(tree.digest): tree.size for tree in lost_trees}
        if missing and in_store:
            # It is restored through the store's index, because a prune may have moved its chunks.
            return ""
        if missing and not self._store_has(missing):
            total = f"{pin.trees} trees" if lost_trees else f"{len(pin.objects)} objects"
            return f"no living node has {len(missing)} of its {total}"
        config = {layout.CONFIG: self._survey.config_and_keys[layout.CONFIG]}
        self.locations[pin.snapshot] = replace(
            self._survey.inventory.locations(pin.objects), small=config, whole=True
        )
        return ""

    def _store_has(self, sizes: Mapping[str, int]) -> bool:
        listing = self._survey.listing
        if listing:
            answer = runtime.in_background(
                lambda: all(listing.store.head(name) == size for name, size in sizes.items())
            )
            with dropping(*_STORE_FAILED):
                return answer.result(_NEWER_SNAPSHOT_TIMEOUT.total_seconds())
        return False

    def _add_stored_commits(
        self, listing: _StoreListing, commits: dict[str, Commit], faults: dict[str, str]
    ) -> None:
        """Read the commits of the job's snapshots that are in the store but in no node's cache, and add them
        to `commits`. For a damaged one, put the reason into `faults`.
        """
        refs = [SnapshotRef(self._survey.job, snapshot) for snapshot in listing.snapshots - commits.keys()]
        if not refs:
            return
        cached = [commits[snapshot] for snapshot in self.locations if snapshot not in faults]
        older_than_cached = {snapshot for commit in cached for snapshot in commit.before}
        store_has_newer = any(ref.snapshot not in older_than_cached for ref in refs)
        stored = Repository(listing.store, self._survey.opened.config)
        reading = self._store.start(partial(_read_all, stored, refs))
        outcomes = self._store.wait_for(reading, cached, newer=store_has_newer) or {}

        commits |= {ref.snapshot: outcome for ref, outcome in outcomes.items() if isinstance(outcome, Commit)}
        intact_commits = list(commits.values())
        for ref, outcome in outcomes.items():
            if isinstance(outcome, IntegrityError):
                commits[ref.snapshot] = placeholder_commit(ref, intact_commits)
                faults[ref.snapshot] = outcome.message


@contextmanager
def _open_through_caches(
    survey: _SourceSurvey, locations: dict[str, CacheLocations]
) -> Iterator[CachedRepository]:
    objects = {name: size for pinned in survey.pinned for name, size in pinned.pin.objects.items()}
    pins = [pinned.pin for pinned in survey.pinned if pinned.pin.snapshot in locations]
    commit_objects = {pin.ref.name: pin.small[pin.ref.name] for pin in pins}
    shares = [share for pinned in survey.pinned for share in pinned.shares.values()]
    without_shares = survey.inventory.locations(objects)
    everything = replace(without_shares, small=commit_objects).with_shares(shares, survey.inventory.peers)
    with closing(NearestFirstBackend(survey.url, everything)) as backend:
        yield CachedRepository(backend, survey.opened, locations, without_shares, shares)


def _read_all(
    repository: Repository, refs: Sequence[SnapshotRef]
) -> dict[SnapshotRef, Commit | IntegrityError]:
    """Read commits in daemon threads. `Repository.read_commits` would make the interpreter wait for a hanging
    store at exit.
    """
    commits: dict[SnapshotRef, Commit | IntegrityError] = {}

    def read(batch: Sequence[SnapshotRef]) -> None:
        for ref in batch:
            try:
                with dropping(SnapshotNotFoundError):
                    commits[ref] = repository.read_commit(ref)
            except IntegrityError as error:
                commits[ref] = error

    batches = [refs[first::REQUEST_THREADS] for first in range(REQUEST_THREADS)]
    readers = [runtime.in_background(partial(read, batch)) for batch in batches]
    for reader in readers:
        reader.result()
    return commits
