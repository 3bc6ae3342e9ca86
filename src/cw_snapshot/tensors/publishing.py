"""Storing versions of weights: a patch if the version before is still in the repository, else a keyframe.

A keyframe holds all weights, and a patch the changes since the version before. A chain is a keyframe and its
patches (`chain.py`).

Each rank keeps a copy of its pieces as they were last published, and stores patches for them alone. Rank 0
commits. After any failure on any rank, all ranks forget their copies, so no patch is made against weights
that replicas can't have.

A prune first marks data for deletion, and deletes it later. To save requests, a patch's commit does not check
for prunes. Instead, a keyframe is stored if the chain is marked, or if the version before is gone, before or
after the commit. After a keyframe or a long delay (`Stopwatch.late`), the commit is checked like a take's.

Ranks exchange only their layouts, their manifests' digests and their errors, on a gloo group.

A *piece* is a rank's shard of a tensor. A rank's *share* is the pieces that it stores, since several ranks
may have the same piece. The *base* is the last published version, which the next patch builds on.

`publish` tries a patch, and falls back to a keyframe. When a chain has grown long, `maintain` stores a new
keyframe of the base without a commit. The next patch's commit then names it, and so begins a new chain.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from cw_snapshot.storage.backends.layout import digest_of
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.kinds import TensorSummary
from cw_snapshot.storage.catalog.trash import Stopwatch
from cw_snapshot.storage.errors import PrunedMeanwhileError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.write.known_chunks import TreeHistory
from cw_snapshot.storage.write.safe_commit import NodeChecks
from cw_snapshot.tensors.chain import Chain, Link, PatchChainJson
from cw_snapshot.tensors.errors import OtherRankError, TensorMismatchError
from cw_snapshot.tensors.layout import ByteArray, Piece, whole_tensors
from cw_snapshot.tensors.patches import digest
from cw_snapshot.tensors.rank_share import PublishedShare
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import RankManifest, WeightsValues, write_rank

AllGather = Callable[[Any], list[Any]]
"""Gives each rank's value to all ranks, in their order."""
_Result = TypeVar("_Result")
_KEYFRAME_TRIES = 3


@dataclass(frozen=True)
class RankLayout:
    """The pieces that a rank has."""

    pieces: tuple[Piece, ...]
    aliases: Mapping[str, str]
    """For each tied tensor, the name under which it comes first."""

    @classmethod
    def of(cls, pieces: Mapping[Piece, ByteArray]) -> RankLayout:
        """Return the layout of these pieces. Tensors count as tied if they were given as the same array."""
        first_names: dict[object, str] = {}
        stored_names = {}
        for piece, array in pieces.items():
            identity = (id(array), piece.dtype, piece.shape, piece.offsets)
            stored_names[piece.name] = first_names.setdefault(identity, piece.name)
        aliases = {name: stored_name for name, stored_name in stored_names.items() if name != stored_name}
        return cls(tuple(pieces), aliases)


def divide(layouts: Sequence[RankLayout]) -> tuple[list[list[Piece]], dict[str, str]]:
    """Return the pieces that each rank stores, and the aliases.

    A piece that several ranks hold is stored by the one that has the fewest bytes to store so far.

    :raises TensorMismatchError: the pieces do not make up whole tensors.
    """
    aliases = {name: stored_name for layout in layouts for name, stored_name in layout.aliases.items()}
    holders: dict[Piece, list[int]] = {}
    for rank, layout in enumerate(layouts):
        for piece in layout.pieces:
            if piece.name not in aliases:
                holders.setdefault(piece, []).append(rank)
    try:
        whole_tensors(holders)
    except ValueError as error:
        fix = "call publish on every rank of the group, each with its state_dict of the same model."
        raise TensorMismatchError(what=f"together: {error}", fix=fix) from None

    shares: list[list[Piece]] = [[] for _ in layouts]
    share_bytes = [0] * len(layouts)
    for piece, ranks in holders.items():
        rank = min(ranks, key=share_bytes.__getitem__)
        shares[rank].append(piece)
        share_bytes[rank] += piece.nbytes
    return shares, aliases


class _VersionSummary(TensorSummary):
    chain: PatchChainJson


@dataclass
class _Base:
    """The version that was published last."""

    id: str
    chain: Chain
    keyframe: Sequence[RankManifest] = ()
    """The manifests of the chain's keyframe, while no commit names them."""
    since: Stopwatch | None = None
    """Runs since that keyframe was begun. None if there is no uncommitted keyframe."""


class VersionWriter:
    """One rank's part in publishing. All ranks call the same methods in the same order, from one thread.

    :param files: small files for the replicas' folders. Rank 0 stores them with each keyframe.
    """

    def __init__(
        self,
        series: Series,
        *,
        files: Mapping[str, bytes] | None = None,
        keep_last: int | None = None,
        rank: int = 0,
        all_gather: AllGather = lambda value: [value],
    ) -> None:
        self._series = series
        self._files = files
        self._keep_last = keep_last
        self._rank = rank
        self._all_gather = all_gather
        self._layout: RankLayout | None = None
        self._aliases: dict[str, str] = {}
        self._share = PublishedShare()
        self._base: _Base | None = None
        """None at first, during a call and after a failure. Without a base, a version is a keyframe."""
        self._ids: list[str] = []
        self._chain_packs: set[str] = set()
        """On rank 0, the names of the packs that the chain needs."""
        self._since_marks_read = Stopwatch()
        """On rank 0, runs since the chain was last known not to be marked for deletion."""

    def publish(self, get_pieces: Callable[[], Mapping[Piece, ByteArray]], version: int) -> str:
        """Store a version, and return its id once replicas can see it. Call `maintain` afterwards.

        :param get_pieces: its errors reach all ranks, as those of the store do.
        """
        base = self._base
        self._base = None
        pieces: dict[Piece, ByteArray] = {}
        stopwatch = Stopwatch()

        def write_patch() -> tuple[int, RankManifest | None]:
            """Fill `pieces`. Return the version, and the patch's manifest or None if there is no patch."""
            pieces.update(get_pieces())
            if base is None or RankLayout.of(pieces) != self._layout:
                return version, None
            return version, self._write_patch(pieces)

        # Rank 0 lists the versions while the patch is written. The other ranks need no listing.
        with ThreadPoolExecutor(1) as pool:
            listing = pool.submit(self._series.ids if self._rank == 0 else list)
            versions, patch_manifests = zip(*self._on_all_ranks(write_patch), strict=True)
        if len(set(versions)) > 1:
            what = f"together: the ranks publish the versions {sorted(set(versions))[:5]}"
            raise TensorMismatchError(what=what, fix="call publish on every rank, with the same version.")

        published = None
        if base and all(patch_manifests):
            published = self._on_rank0(
                lambda: self._commit_patch(base, patch_manifests, version, listing.result(), stopwatch)
            )
            if published:
                is_withdrawn = self._on_rank0(partial(self._withdraw_if_unsafe, base.id, published.id))
                if is_withdrawn:
                    published = None
        if published is None:
            self._copy_pieces(pieces)
            published = self._publish_keyframe(base, version)

        # Set last: after a failure above, the next version must not patch one that may be unsafe.
        self._base = published
        return published.id

    def maintain(self) -> None:
        """Do what no replica waits for: delete old versions, and store a keyframe if one is due."""
        base = self._base
        self._base = None
        assert base is not None
        self._on_rank0(lambda: self._series.retention.keep_last(self._ids, self._keep_last))
        if base.chain.keyframe_due:
            since = Stopwatch()
            manifests = self._on_all_ranks(partial(self._write_keyframe, base))
            keyframe = _link(manifests, _tensor_bytes(manifests), state=base.chain.links[-1].state)
            new_chain = Chain(links=(keyframe,), parent=base.id)
            base = _Base(base.id, new_chain, keyframe=manifests, since=since)
            self._begin_chain(manifests, since)
        self._base = base

    def _write_patch(self, pieces: Mapping[Piece, ByteArray]) -> RankManifest | None:
        """Store this rank's patches, and bring its share up to date. None if they don't fit into memory."""
        encoded = self._share.advance(pieces)
        if encoded is None:
            return None
        patches, digests = encoded
        return write_rank(self._series.repository, self._rank, patches, self._values(digests), history=None)

    def _commit_patch(
        self,
        base: _Base,
        manifests: Sequence[RankManifest],
        version: int,
        ids: list[str],
        stopwatch: Stopwatch,
    ) -> _Base | None:
        """Commit the patch as a version. Return None if a prune may have deleted a part of the chain."""
        if base.id not in ids or self._poll_prune_marks(base.chain):
            return None
        self._chain_packs.update(*(manifest.packs for manifest in manifests))

        # A prune can have missed a keyframe that no commit names yet, or a patch that took long.
        checks = None
        has_uncommitted_keyframe = base.since is not None
        if has_uncommitted_keyframe or stopwatch.late:
            since_first_write = base.since or stopwatch
            intact = all(manifest.intact for manifest in base.keyframe) and not since_first_write.late
            checks = NodeChecks(packs_exist=intact)

        patch = _link(manifests, _stored_bytes(manifests))
        chain = replace(base.chain, links=(*base.chain.links, patch))
        try:
            return self._commit(
                ids, chain, manifests, version, checks, stored_before=_stored_bytes(base.keyframe)
            )
        except PrunedMeanwhileError:
            return None

    def _poll_prune_marks(self, chain: Chain) -> bool:
        """Return whether a prune has marked a part of the chain for deletion.

        A prune that has missed our commits may do so. It deletes no sooner than an hour later, so the marks
        are read only from time to time.
        """
        if not self._since_marks_read.late:
            return False
        self._since_marks_read = Stopwatch()
        repository = self._series.repository
        marked = trash.MarkedPacks(repository.backend, repository.cipher)
        if any(marked.has_manifest(node.digest) for node in chain.nodes):
            return True
        return any(digest_of(name) in marked for name in self._chain_packs)

    def _begin_chain(self, keyframe: Sequence[RankManifest], since: Stopwatch) -> None:
        self._chain_packs = (
            {pack for manifest in keyframe for pack in manifest.packs} if self._rank == 0 else set()
        )
        self._since_marks_read = since

    def _copy_pieces(self, pieces: Mapping[Piece, ByteArray]) -> None:
        """Divide the pieces among the ranks, and make this rank's copies equal to its share."""
        self._layout = RankLayout.of(pieces)
        shares, self._aliases = divide(self._all_gather(self._layout))
        self._on_all_ranks(partial(self._share.overwrite, shares[self._rank], pieces))

    def _publish_keyframe(self, base: _Base | None, version: int) -> _Base:
        """Store the copies as a version. If a prune takes them before the commit, as while the job waited to
        be restored, store them again.
        """
        for _ in range(_KEYFRAME_TRIES):
            stopwatch = Stopwatch()
            manifests = self._on_all_ranks(partial(self._write_keyframe, base))
            published = self._on_rank0(partial(self._commit_keyframe, manifests, version, stopwatch))
            if published:
                self._begin_chain(manifests, stopwatch)
                return published
        raise PrunedMeanwhileError(
            what=f"a prune deleted the stored data in each of {_KEYFRAME_TRIES} attempts"
        )

    def _commit_keyframe(
        self, manifests: Sequence[RankManifest], version: int, stopwatch: Stopwatch
    ) -> _Base | None:
        ids = self._series.ids()
        checks = NodeChecks(packs_exist=all(manifest.intact for manifest in manifests) and not stopwatch.late)
        chain = Chain((_link(manifests, _tensor_bytes(manifests)),))
        try:
            return self._commit(ids, chain, manifests, version, checks)
        except PrunedMeanwhileError:
            return None

    def _withdraw_if_unsafe(self, patched_id: str, new_id: str) -> bool:
        """Delete the new version if the version that it patches is gone. Return whether it was deleted.

        Whoever has deleted the older version may not have seen our commit, and then frees the whole chain.
        """
        backend = self._series.repository.backend
        name = self._series.name
        if backend.head(SnapshotRef(name, patched_id).name) is not None:
            return False
        backend.delete(SnapshotRef(name, new_id).name)
        return True

    def _write_keyframe(self, base: _Base | None) -> RankManifest:
        """Store the copies, without the chunks that the last keyframe has, such as frozen layers."""
        previous = self._series.previous()  # also refuses a name that holds something else
        last_version = base.chain if base else previous
        nodes = last_version.nodes if last_version else ()
        last_keyframe = next((node.ref for node in nodes if node.node == f"k.{self._rank}"), None)
        return write_rank(
            self._series.repository,
            self._rank,
            self._share.copies,
            self._values([digest(copy) for copy in self._share.copies.values()]),
            history=TreeHistory(self._series.name, self._rank, last_keyframe),
            files=self._files if self._rank == 0 else None,
        )

    def _values(self, digests: list[str]) -> WeightsValues:
        return {"digests": digests, "aliases": self._aliases if self._rank == 0 else {}}

    def _commit(
        self,
        ids: list[str],
        chain: Chain,
        manifests: Sequence[RankManifest],
        version: int,
        checks: NodeChecks | None,
        stored_before: int = 0,
    ) -> _Base:
        summary: _VersionSummary = {
            "version": version,
            "label": str(version),
            "chain": chain.encode(),
            "stored_bytes": stored_before + _stored_bytes(manifests),
        }
        commit = self._series.add(ids, manifests, chain.nodes, summary, checks)
        self._ids = [*ids, commit.snapshot]
        return _Base(commit.snapshot, chain)

    def _on_all_ranks(self, work: Callable[[], _Result]) -> list[_Result]:
        """Run `work` on every rank, and return all results. If it fails on one rank, all ranks raise."""
        try:
            result = work()
        except Exception as error:
            self._all_gather((None, f"{type(error).__name__}: {error}"))
            raise
        outcomes = self._all_gather((result, None))
        for rank, (_, cause) in enumerate(outcomes):
            if cause is not None:
                raise OtherRankError(rank=rank, evidence=[cause])
        return [result for result, _ in outcomes]

    def _on_rank0(self, work: Callable[[], _Result]) -> _Result:
        """Run `work` on rank 0, and give its result or its failure to every rank."""
        results: list[Any] = self._on_all_ranks(lambda: work() if self._rank == 0 else None)
        rank0_result: _Result = results[0]
        return rank0_result


def _link(manifests: Sequence[RankManifest], nbytes: int, state: str | None = None) -> Link:
    return Link(state or secrets.token_hex(16), tuple(manifest.node("") for manifest in manifests), nbytes)


def _stored_bytes(manifests: Sequence[RankManifest]) -> int:
    return sum(manifest.stored_bytes for manifest in manifests)


def _tensor_bytes(manifests: Sequence[RankManifest]) -> int:
    return sum(manifest.tensor_bytes for manifest in manifests)
