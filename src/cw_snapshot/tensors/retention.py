"""A training's own retention: deleting its old entries, and freeing their space while it runs.

Only entries of the writer's kind and owner count and are deleted. A copy, or a release that knew no kinds,
may have put others under the same name.

An *entry* is one commit under a name. Its *kind* is a checkpoint, a version of weights, or a job's snapshot.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import suppress

from cw_snapshot.storage.catalog import owners, pins
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    IntegrityError,
    SnapshotNotFoundError,
    StoreError,
    StoreNotPermittedError,
    TooManyManifestsError,
)
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.maintenance.free_at_once import free_at_once

_log = logging.getLogger("cw_snapshot")
_warned: set[tuple[str, str]] = set()
"""The names and error codes of which this process has warned. Adapters make a new Writer for each save."""


class SeriesRetention:
    """Deletes entries of `kind` under `name`."""

    def __init__(self, repository: Repository, name: str, kind: EntryKind) -> None:
        self._repository = repository
        self._name = name
        self._kind = kind
        self._is_own: dict[str, bool] = {}
        """By id, whether an entry is of our kind and owner. Kept so that each of our commits is read once."""

    def keep_last(self, ids: Sequence[str], count: int | None) -> None:
        """Delete those of these entries that are older than the last `count` sound ones."""
        if count is None or len(ids) <= count:
            return
        was_own = self._is_own
        self._is_own = {id_: was_own.get(id_) or self._read_own(id_) is not None for id_ in ids}
        own_ids = [id_ for id_ in ids if self._is_own[id_]]
        # A damaged checkpoint must not take the place of one that can be loaded.
        bad_ids = {ref.snapshot for ref in bad_snapshots(self._repository, self._name)}
        kept_ids = [id_ for id_ in own_ids if id_ not in bad_ids][-count:]
        if kept_ids:
            self.delete([id_ for id_ in own_ids if id_ < kept_ids[0]])

    def delete(self, ids: Sequence[str]) -> None:
        """Delete entries and free their space, unless they are pinned or our credentials forbid it."""
        deleted: list[Commit] = []
        with suppress(StoreNotPermittedError):
            for id_ in ids:
                if pins.is_pinned(self._repository, SnapshotRef(self._name, id_)):
                    continue
                commit = self._read_own(id_)
                if commit:
                    with suppress(SnapshotNotFoundError):
                        if pins.delete_unless_pinned(self._repository, commit.ref):
                            deleted.append(commit)
        if not deleted:
            return
        try:
            self._free(deleted)
        except (TooManyManifestsError, IntegrityError, StoreError) as error:
            # The new entry is stored, so the training has no reason to stop.
            if (self._name, error.code) not in _warned:
                _warned.add((self._name, error.code))
                _log.warning("Only a prune will free the deleted entries of %s. %s", self._name, error)

    def _read_own(self, id_: str) -> Commit | None:
        """Return the commit if it is of our kind and owner. A damaged commit has no known owner."""
        try:
            commit = self._repository.read_commit(SnapshotRef(self._name, id_))
        except (SnapshotNotFoundError, IntegrityError):
            return None
        is_ours = commit.summary.get("owner") == owners.of_uid(os.getuid())
        return commit if is_ours and kind_of(commit) is self._kind else None

    def _free(self, deleted: Sequence[Commit]) -> None:
        """Free the manifests of these entries that no other entry names: versions of weights share them."""
        expired_manifests = {node.digest: node for commit in deleted for node in commit.nodes}
        # A damaged commit of weights may need any manifest of the series, so then nothing may be freed.
        # A damaged checkpoint needs only its own manifests.
        harmless: list[type[Exception]] = [SnapshotNotFoundError]
        if self._kind is EntryKind.CHECKPOINT:
            harmless.append(IntegrityError)

        read_refs: set[SnapshotRef] = set()
        # List until nothing is new: an entry that is gone may have been replaced by one with the same chain.
        while expired_manifests:
            unread = sorted(set(self._repository.list_snapshots(self._name)) - read_refs)
            if not unread:
                break
            read_refs.update(unread)
            for ref in unread:
                with suppress(*harmless):
                    for node in self._repository.read_commit(ref).nodes:
                        expired_manifests.pop(node.digest, None)
                if not expired_manifests:
                    return
        indexes = {index for commit in deleted for index in commit.indexes}
        free_at_once(self._repository, list(expired_manifests.values()), indexes, own_entries=len(read_refs))
