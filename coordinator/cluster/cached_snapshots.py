"""Cached snapshots as `list`, `rm`, `verify` and `stop` see them. Costs nothing where no cache is in use."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.cache.node_cache import DURABLE
from cw_snapshot.coordinator.records.owners import of_uid, owner_of_commit
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.coordinator.state import BusyError
from cw_snapshot.errors import CwError
from cw_snapshot.storage.errors import IntegrityError, SnapshotAmbiguousError, SnapshotNotFoundError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.cache_inventory import CacheInventory, PinnedSnapshot
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.format.commit import Commit, SnapshotRef

_IN_USE = "caches-in-use"


def mark_caches_in_use(settings: Settings) -> None:
    """From now on, commands of this machine ask the agents' caches."""
    with suppress(OSError):
        (settings.state_dir / _IN_USE).touch(0o600)


def is_visible(commit: Commit) -> bool:
    """Ordinary users see only their own."""
    uid = caller_context.ordinary_uid()
    return uid is None or owner_of_commit(commit) == of_uid(uid)


def in_order_with_cached(durable: Sequence[Commit], drafts: Sequence[Commit]) -> list[Commit]:
    """As `in_order`. A take may not know of a draft, but a draft lists all that were durable before it."""
    from cw_snapshot.storage.catalog.order import in_order
    from cw_snapshot.storage.catalog.repository import MAX_PREDECESSORS

    def placed(commit: Commit) -> Commit:
        earlier = (
            draft.snapshot
            for draft in drafts
            if commit.snapshot not in draft.before
            and len(draft.before) < MAX_PREDECESSORS
            and draft.incarnation <= commit.incarnation
        )
        return replace(commit, before=(*commit.before, *earlier))

    given = {commit.ref: commit for commit in (*durable, *drafts)}
    return [given[commit.ref] for commit in in_order([*map(placed, durable), *drafts], datetime.now(UTC))]


class CachedSnapshots:
    """The pins of a job, or of all jobs, on the cluster's nodes."""

    def __init__(self, settings: Settings, job: str | None = None) -> None:
        self._stock: CacheInventory | None = None
        self._pinned: list[PinnedSnapshot] = []
        self.notes: list[str] = []
        """About the caches that could not be asked."""
        if settings.cluster and (settings.cache_size or (settings.state_dir / _IN_USE).exists()):
            from cw_snapshot.coordinator.cluster import cache_inventory
            from cw_snapshot.coordinator.cluster.agents import Cluster

            try:
                self._cluster = Cluster.load(settings.cluster)
                self._stock = cache_inventory.CacheInventory(
                    self._cluster, self._cluster.nodes, job, cache_inventory.SHORT_TIMEOUT
                )
            except CwError as error:
                self.notes.append(f"the caches could not be asked: {error.message}")
                return
            self._pinned = list(self._stock.pinned.values())
            if self._stock.errors:
                self.notes.append(f"the caches of {', '.join(self._stock.errors)} could not be asked")

    def recoverable(self, repository: Repository, durable: Collection[SnapshotRef]) -> list[Commit]:
        """The repository's snapshots that are whole in the caches and were never committed."""
        from cw_snapshot.storage.catalog.bad_marks import bad_snapshots

        found = []
        for one in self._pinned:
            assert self._stock is not None
            if not (DURABLE in one.flags or one.pin.ref in durable or self._stock.missing(one.pin)):
                with suppress(IntegrityError):  # of another repository
                    found.append(one.pin.pending_commit(repository.sealer))
        bad = bad_snapshots(repository) if found else ()
        return [draft for draft in found if is_visible(draft) and draft.ref not in bad]

    def find(self, repository: Repository, token: str) -> SnapshotRef:
        """As `Repository.find`, but a token that names no durable snapshot may name a recoverable one.

        :raises BusyError: its take may still commit it.
        """
        try:
            return repository.find(token)
        except SnapshotNotFoundError:
            drafts = self.recoverable(repository, ())
            found = [d.ref for d in drafts if token and (d.name == token or d.snapshot.startswith(token))]
            if not found:
                raise
        if len(found) > 1:
            raise SnapshotAmbiguousError(token=token, count=len(found), evidence=[r.snapshot for r in found])
        if any(one.busy and one.pin.ref == found[0] for one in self._pinned):
            raise BusyError(job=found[0].job, evidence=[f"{found[0].snapshot} is being uploaded"])
        return found[0]

    def delete(self, repository: Repository, ref: SnapshotRef) -> None:
        """Delete a snapshot of either level."""
        from cw_snapshot.storage.catalog.bad_marks import mark_bad

        draft = any(one.pin.ref == ref and DURABLE not in one.flags for one in self._pinned)
        if draft and repository.backend.head(ref.name) is None:
            with repository.deleting(ref):
                self.forget(repository, [ref])
        else:
            repository.delete_snapshot(ref)
            self.forget(repository, [ref])
        if draft and self.notes:  # a silent node may come back with it
            mark_bad(repository, ref)

    def forget(self, repository: Repository, refs: Collection[SnapshotRef]) -> None:
        """Remove these snapshots from the caches. Their copies in other repositories have the same ids."""

        def meant(one: PinnedSnapshot) -> bool:
            with suppress(IntegrityError):
                return one.pin.ref in refs and is_visible(one.pin.pending_commit(repository.sealer))
            return False

        self._remove(meant)

    def job_stopped(self) -> None:
        """Remove all."""
        self._remove(lambda _: True)

    def _remove(self, meant: Callable[[PinnedSnapshot], bool]) -> None:
        for one in filter(meant, self._pinned):
            from cw_snapshot.coordinator.cluster.cache_inventory import SHORT_TIMEOUT, ask_caches

            question = {"step": "settle", "job": one.pin.job, "remove": [one.shelf]}
            answers = ask_caches(self._cluster, dict.fromkeys(one.nodes, question), SHORT_TIMEOUT)
            self.notes += [answer.message for answer in answers.values() if isinstance(answer, CwError)]
