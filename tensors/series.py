"""A series: the checkpoints, or the versions of weights, that a repository has under one name.

Within a series ids ascend in the order of the commits, whatever the clocks say. So one listing finds the
newest entry, and no commit has to be read for that.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import owners, pins
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of, require_kind
from cw_snapshot.storage.catalog.repository import MAX_PREDECESSORS, Repository
from cw_snapshot.storage.encryption.keys import KeyFile, Passphrase, WrappingSecret
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError, StoreNotPermittedError
from cw_snapshot.storage.format.commit import (
    Commit,
    NodeManifest,
    SnapshotRef,
    check_identity,
    is_snapshot_id,
    new_snapshot_id,
    snapshot_time,
)
from cw_snapshot.storage.write.known_chunks import TreeHistory
from cw_snapshot.storage.write.safe_commit import NodeChecks, add_commit_safely
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.errors import NoEntryError
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.streams import RankManifest, Stopwatch, write_rank

LATEST = "latest"
RepositoryLike = str | os.PathLike[str] | Repository
_ID_STEP = 1 << 12
"""The largest step between two ids of one second. It is random, so that two writers seldom take the same."""


def next_id(newest: str | None, now: datetime) -> str:
    """Return a new id that sorts after `newest`. It has the time `now`, unless the clock is behind."""
    fresh = new_snapshot_id(now)
    if newest is None or snapshot_time(fresh) > snapshot_time(newest):
        return fresh[:-8] + "0" + fresh[-7:]  # leaves room for more within this second
    number = int(newest[-8:], 16) + 1 + secrets.randbelow(_ID_STEP)
    if number >> 32:
        return next_id(None, snapshot_time(newest) + timedelta(seconds=1))
    return f"{newest[:-8]}{number:08x}"


def check_keep_last(keep_last: int | None) -> None:
    if keep_last is not None and (type(keep_last) is not int or keep_last < 1):
        raise UsageError(what=f"keep_last is {keep_last!r}: give a number from 1 on, or None to keep all")


def _keys(key_file: str | os.PathLike[str] | None, passphrase: str | None) -> list[WrappingSecret]:
    """Return the secrets given, or else those that the environment names for the commands."""

    def read(path: str | os.PathLike[str]) -> bytes:
        try:
            return Path(path).expanduser().read_bytes().rstrip(b"\r\n")
        except OSError as error:
            raise UsageError(
                what=f"the repository's key can't be read from {path}: {error.strerror}"
            ) from error

    keys: list[WrappingSecret] = []
    if key_file is None and passphrase is None:
        key_file, passphrase = os.getenv("CW_SNAPSHOT_KEY_FILE"), os.getenv("CW_SNAPSHOT_PASSPHRASE")
        if path := os.getenv("CW_SNAPSHOT_PASSPHRASE_FILE"):
            keys.append(Passphrase(read(path), path))
    if key_file:
        keys.append(KeyFile(read(key_file), os.fspath(key_file)))
    if passphrase:
        keys.append(Passphrase(os.fsencode(passphrase.rstrip("\r\n")), "the caller"))
    return keys


class Series:
    """The entries under `name`, which must be of `kind`. With None they may be checkpoints or weights."""

    def __init__(
        self,
        repository: RepositoryLike,
        name: str,
        kind: EntryKind | None,
        *,
        key_file: str | os.PathLike[str] | None = None,
        passphrase: str | None = None,
    ) -> None:
        if not isinstance(repository, str | os.PathLike | Repository) or not isinstance(name, str):
            raise UsageError(
                what=f"give a repository's path or URL, and a name; not {repository!r} and {name!r}"
            )
        check_identity("name", name)
        if not isinstance(repository, Repository):
            repository = Repository.open(os.fspath(repository), _keys(key_file, passphrase))
        self.repository, self.name = repository, name
        self._kinds = (kind,) if kind else (EntryKind.CHECKPOINT, EntryKind.WEIGHTS)
        self._written: Stopwatch | None = None
        """Runs since this process began to store its part of the next checkpoint."""

    # --- reading ----------------------------------------------------------------------------

    def ids(self) -> list[str]:
        """List the entries, oldest first."""
        return [ref.snapshot for ref in self.repository.list_snapshots(self.name)]

    def find(self, which: str = LATEST) -> Commit:
        """Return the newest entry that is not marked as bad, the one with this id, or the newest with this
        label: labels repeat when a trainer is rolled back.

        :raises NoEntryError: there is none.
        :raises WrongKindError: the name holds something else.
        """
        for id_ in [which] if is_snapshot_id(which) else reversed(self.ids()):
            with suppress(SnapshotNotFoundError):  # deleted since the listing
                commit = self.read(id_)
                if which in (id_, commit.summary.get("label")) or (
                    which == LATEST and not self._is_bad(commit)
                ):
                    return commit
        raise NoEntryError(
            name=self.name,
            what=f"no {which!r}" if which != LATEST else "nothing usable" if self.ids() else "nothing",
        )

    def read(self, id_: str) -> Commit:
        commit = self.repository.read_commit(SnapshotRef(self.name, id_))
        require_kind(commit, *self._kinds)
        return commit

    def open(self, commit: Commit) -> Entry:
        """Load the manifests of a checkpoint."""
        return Entry(self.repository, commit, commit.nodes)

    def _is_bad(self, commit: Commit) -> bool:
        # Not asked for weights, where each request delays a replica: their digests refuse a bad version.
        mark = layout.mark_name(commit.job, commit.snapshot)
        return kind_of(commit) is EntryKind.CHECKPOINT and self.repository.backend.head(mark) is not None

    # --- writing ----------------------------------------------------------------------------

    def previous(self) -> Commit | None:
        """Return the newest entry, if there is one and it can be read.

        :raises WrongKindError: the name holds something else.
        """
        for id_ in self.ids()[-1:]:
            with suppress(IntegrityError, SnapshotNotFoundError):
                return self.read(id_)
        return None

    def write(
        self, rank: int, pieces: Mapping[Piece, ByteArray], metadata: Mapping[str, Any]
    ) -> RankManifest:
        """Store one rank's part of a checkpoint, without what its part of the last one has already."""
        self._written = Stopwatch()
        previous = self.previous()
        own = [node.ref for node in previous.nodes if node.node == f"rank{rank}"] if previous else []
        history = TreeHistory(self.name, rank, own[0] if own else None)
        return write_rank(self.repository, rank, pieces, metadata, history=history)

    def commit(
        self, ranks: Sequence[RankManifest], label: str | None, keep_last: int | None = None
    ) -> Commit:
        """Make what the ranks have stored a checkpoint, then delete all but the last `keep_last`."""
        nodes = [rank.node(f"rank{rank.rank}") for rank in ranks]
        timely = self._written is not None and not self._written.late
        checks = NodeChecks(packs_exist=timely and all(rank.intact for rank in ranks))
        ids = self.ids()
        commit = self.add(ids, ranks, nodes, {"label": label}, checks)
        self.expire([*ids, commit.snapshot], keep_last)
        return commit

    def add(
        self,
        ids: Sequence[str],
        ranks: Sequence[RankManifest],
        nodes: Sequence[NodeManifest],
        summary: Mapping[str, Any],
        checks: NodeChecks | None,
    ) -> Commit:
        """Create the commit of a new entry.

        :param ids: the entries so far.
        :param checks: None if no prune can have deleted what `nodes` need.
        """
        totals = {
            "kind": self._kinds[0].value,
            "owner": owners.of_uid(os.getuid()),
            "ranks": len(ranks),
            "tensors": sum(rank.tensors for rank in ranks),
            "tensor_bytes": sum(rank.tensor_bytes for rank in ranks),
            "stored_bytes": sum(rank.stored_bytes for rank in ranks),
        }
        newest = ids[-1] if ids else None
        while True:
            now = datetime.now(UTC)
            commit = Commit(
                job=self.name,
                snapshot=(newest := next_id(newest, now)),
                incarnation=0,
                created=now,
                nodes=tuple(nodes),
                indexes=tuple(rank.ref.index for rank in ranks if rank.ref.index),
                before=tuple(ids[-MAX_PREDECESSORS:]),
                summary={**totals, **summary},
            )
            if checks is None:
                made = self.repository.add_commit(commit, probe=False)
            else:
                made = add_commit_safely(self.repository, commit, relied_on=checks)
            if made:
                return commit

    def expire(self, ids: Sequence[str], keep_last: int | None) -> None:
        """Delete all but the last `keep_last` of these entries."""
        self.delete(ids[:-keep_last] if keep_last else ())

    def delete(self, ids: Sequence[str]) -> None:
        """Delete entries, unless they are pinned or our credentials may not. A prune frees their space."""
        with suppress(StoreNotPermittedError):
            for id_ in ids:
                ref = SnapshotRef(self.name, id_)
                if not pins.is_pinned(self.repository, ref):
                    with suppress(SnapshotNotFoundError):
                        self.repository.delete_snapshot(ref)
