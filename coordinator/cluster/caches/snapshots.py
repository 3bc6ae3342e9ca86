"""List, find and delete snapshots that are in the nodes' caches, for `list`, `rm`, `verify` and `stop`.

A cached snapshot counts once a node has pinned it: stored the file that describes it (see `inventory.py`).
A `pending` commit is the copy in such a pin, which may never have reached the repository.

Where no cache is in use, this asks no node and does not import gRPC.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import DURABLE
from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.topics import CacheSettle
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.owners import of_uid, owner_of_commit
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError
from cw_snapshot.storage.errors import IntegrityError, SnapshotAmbiguousError, SnapshotNotFoundError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.caches.inventory import CacheInventory, PinnedSnapshot
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.format.commit import Commit, SnapshotRef

_IN_USE = "caches-in-use"


def mark_caches_in_use(settings: Settings) -> None:
    """Record in the state directory that the agents cache snapshots, so that later commands on this machine,
    such as `list` and `rm`, also ask the agents for cached snapshots.
    """
    with dropping(OSError):
        (settings.state_dir / _IN_USE).touch(0o600)


def is_visible(commit: Commit) -> bool:
    """Return whether the caller may see a snapshot. Ordinary users see only their own."""
    uid = caller_context.ordinary_uid()
    return uid is None or owner_of_commit(commit) == of_uid(uid)


def in_order_with_cached(durable: Sequence[Commit], cached_commits: Sequence[Commit]) -> list[Commit]:
    """Sort durable snapshots and those that are only in the nodes' caches into one list, oldest first.

    The order comes from each commit's list of the job's earlier snapshots. A durable snapshot's list may omit
    an earlier one that is only cached. But a cached snapshot's list names every snapshot that was durable
    before it, so a durable snapshot that is not in that list is the newer of the two.
    """
    from cw_snapshot.storage.catalog.order import in_order
    from cw_snapshot.storage.catalog.repository import MAX_PREDECESSORS

    def precedes(cached: Commit, durable_commit: Commit) -> bool:
        if durable_commit.snapshot in cached.before:
            return False
        if len(cached.before) >= MAX_PREDECESSORS:  # the list may have been cut, so it proves nothing
            return False
        return cached.incarnation <= durable_commit.incarnation

    def with_cached_predecessors(commit: Commit) -> Commit:
        earlier = (pending.snapshot for pending in cached_commits if precedes(pending, commit))
        return replace(commit, before=(*commit.before, *earlier))

    if not cached_commits:
        return in_order(durable, runtime.now())
    originals = {commit.ref: commit for commit in (*durable, *cached_commits)}
    return [
        originals[commit.ref]
        for commit in in_order([*map(with_cached_predecessors, durable), *cached_commits], runtime.now())
    ]


def are_caches_in_use(settings: Settings) -> bool:
    return bool(settings.cache_size) or (settings.state_dir / _IN_USE).exists()


def _is_named_by(commit: Commit, token: str) -> bool:
    """Return whether `token` is a snapshot's name, its job and id, or the start of its id."""
    if not token:
        return False
    full_names = (commit.name, f"{commit.job}/{commit.snapshot}", f"{commit.job}:{commit.snapshot}")
    return token in full_names or commit.snapshot.startswith(token)


class CachedSnapshots:
    """Lists, finds and deletes the snapshots, of one job or of all jobs, that the caches of the cluster's
    nodes have marked as complete.
    """

    def __init__(self, settings: Settings, job: str | None = None) -> None:
        self._inventory: CacheInventory | None = None
        self._pinned: list[PinnedSnapshot] = []
        self.notes: list[str] = []
        """Messages for the user about caches that could not be asked."""
        if settings.cluster and are_caches_in_use(settings):
            from cw_snapshot.coordinator.cluster.agents import Cluster
            from cw_snapshot.coordinator.cluster.caches import inventory as cache_inventory

            try:
                self._cluster = Cluster.load(settings.cluster)
                self._inventory = cache_inventory.CacheInventory(
                    self._cluster, self._cluster.nodes, job, cache_inventory.SHORT_TIMEOUT
                )
            except CwError as error:
                self.notes.append(f"the caches could not be asked: {error.message}")
                return
            self._pinned = list(self._inventory.pinned.values())
            if self._inventory.errors:
                self.notes.append(f"the caches of {nodes_text(self._inventory.errors)} could not be asked")

    def recoverable(self, repository: Repository, durable: Collection[SnapshotRef]) -> list[Commit]:
        """Return the repository's snapshots that are complete in the caches and were never committed."""
        from cw_snapshot.storage.catalog.bad_marks import bad_snapshots

        commits = []
        for pinned in self._pinned:
            assert self._inventory is not None
            is_durable = DURABLE in pinned.flags or pinned.pin.ref in durable
            if not is_durable and self._inventory.is_complete(pinned):
                with dropping(IntegrityError):  # the snapshot belongs to another repository
                    commits.append(pinned.pin.pending_commit(repository.cipher))
        bad = bad_snapshots(repository) if commits else ()
        return [pending for pending in commits if is_visible(pending) and pending.ref not in bad]

    def find(self, repository: Repository, token: str) -> SnapshotRef:
        """Resolve a snapshot's name or id among the durable snapshots, and failing that among the recoverable
        ones. A job's bare name is not accepted: whoever types `rm JOB` may mean `rm-job JOB`.

        :raises BusyError: its take may still commit it.
        """
        try:
            return repository.find(token, by_job=False)
        except SnapshotNotFoundError:
            cached_commits = self.recoverable(repository, durable=())
            matches = [commit.ref for commit in cached_commits if _is_named_by(commit, token)]
            if not matches:
                raise
        if len(matches) > 1:
            raise SnapshotAmbiguousError(
                token=token, count=len(matches), evidence=[ref.snapshot for ref in matches]
            )
        (match,) = matches
        if any(pinned.busy and pinned.pin.ref == match for pinned in self._pinned):
            raise BusyError(job=match.job, evidence=[f"{match.snapshot} is being uploaded"])
        return match

    def delete(self, repository: Repository, ref: SnapshotRef) -> None:
        """Delete a snapshot from the repository and the caches, whether it is durable or only recoverable."""
        from cw_snapshot.storage.catalog.bad_marks import mark_bad

        # A take flags its pins as durable only after its commit. So without the flag, the store must be
        # asked.
        may_be_only_cached = any(
            pinned.pin.ref == ref and DURABLE not in pinned.flags for pinned in self._pinned
        )
        if may_be_only_cached and repository.backend.head(ref.name) is None:
            with repository.deleting(ref):
                self.forget(repository, [ref])
        else:
            repository.delete_snapshot(ref)
            self.forget(repository, [ref])
        some_cache_has_failed = bool(self.notes)
        if may_be_only_cached and some_cache_has_failed:  # a silent node may come back with the snapshot
            mark_bad(repository, ref)

    def forget(self, repository: Repository, refs: Collection[SnapshotRef]) -> None:
        """Remove these snapshots of our repository from the nodes' caches. A cached snapshot of another
        repository is kept even if it has the same id, as a copied snapshot does.
        """

        def should_remove(pinned: PinnedSnapshot) -> bool:
            if not pinned.pin.has_commit:  # nothing says whose it is, and a later take removes it
                return False
            with dropping(IntegrityError):
                return pinned.pin.ref in refs and is_visible(pinned.pin.pending_commit(repository.cipher))
            return False

        self._remove(should_remove)

    def job_stopped(self) -> None:
        """Remove all of the job's snapshots from the caches."""
        self._remove(lambda _: True)

    def _remove(self, should_remove: Callable[[PinnedSnapshot], bool]) -> None:
        for pinned in filter(should_remove, self._pinned):
            from cw_snapshot.coordinator.cluster.caches.inventory import SHORT_TIMEOUT, ask_caches

            question: CacheSettle = {"step": "settle", "job": pinned.pin.job, "remove": [pinned.entry]}
            answers = ask_caches(self._cluster, dict.fromkeys(pinned.nodes, question), SHORT_TIMEOUT)
            self.notes += [answer.message for answer in answers.values() if isinstance(answer, CwError)]
