"""Storing versions of weights: a patch if the version before is still in the repository, else a keyframe.

Each rank keeps a copy of its pieces as they were last published, and stores patches for them alone. Rank 0
commits. After any failure on any rank, all ranks forget their copies, so no patch is made against weights
that replicas can't have.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

import numpy as np

from cw_snapshot.storage.errors import PrunedMeanwhileError
from cw_snapshot.storage.write.known_chunks import TreeHistory
from cw_snapshot.storage.write.safe_commit import NodeChecks
from cw_snapshot.tensors.chain import Chain, Link
from cw_snapshot.tensors.errors import OtherRankError, TensorMismatchError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece, whole_tensors
from cw_snapshot.tensors.patches import PatchEncoder, digest
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import THREADS, RankManifest, Stopwatch, write_rank

AllGather = Callable[[Any], list[Any]]
"""Gives each rank's value to all ranks, in their order."""
_Result = TypeVar("_Result")


@dataclass(frozen=True)
class RankLayout:
    """The pieces that a rank has."""

    pieces: tuple[Piece, ...]
    aliases: Mapping[str, str]
    """For each tied tensor, the name under which it comes first."""

    @classmethod
    def of(cls, pieces: Mapping[Piece, ByteArray]) -> RankLayout:
        """Tensors are tied if they were given as the same array."""
        first: dict[object, str] = {}
        names = {
            piece.name: first.setdefault((id(data), piece.dtype, piece.shape, piece.offsets), piece.name)
            for piece, data in pieces.items()
        }
        return cls(tuple(pieces), {name: other for name, other in names.items() if name != other})


def divide(layouts: Sequence[RankLayout]) -> tuple[list[list[Piece]], dict[str, str]]:
    """Return the pieces that each rank stores, and the aliases. Ranks share the work for what several have.

    :raises TensorMismatchError: the pieces do not make up whole tensors.
    """
    aliases = {name: other for layout in layouts for name, other in layout.aliases.items()}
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
    loads = [0] * len(layouts)
    for piece, ranks in holders.items():
        rank = min(ranks, key=loads.__getitem__)
        shares[rank].append(piece)
        loads[rank] += piece.nbytes
    return shares, aliases


@dataclass
class _Base:
    """The version that was published last."""

    id: str
    chain: Chain
    keyframe: Sequence[RankManifest] = ()
    """The manifests of the chain's keyframe, while no commit names them."""
    since: Stopwatch | None = None
    """Runs since that keyframe was begun."""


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
        self._series, self._files, self._keep_last = series, files, keep_last
        self._rank, self._all_gather = rank, all_gather
        self._layout: RankLayout | None = None
        self._aliases: dict[str, str] = {}
        self._copies: dict[Piece, ByteArray] = {}
        self._base: _Base | None = None
        self._ids: list[str] = []
        self._encoders = [PatchEncoder() for _ in range(THREADS)]

    def publish(self, get_pieces: Callable[[], Mapping[Piece, ByteArray]], version: int) -> str:
        """Store a version, and return its id once replicas can see it. Call `maintain` afterwards.

        :param get_pieces: its errors reach all ranks, as those of the store do.
        """
        base, self._base = self._base, None
        pieces: dict[Piece, ByteArray] = {}
        watch = Stopwatch()

        def write_patch() -> tuple[int, RankManifest | None]:
            pieces.update(get_pieces())
            fits = base is not None and RankLayout.of(pieces) == self._layout
            return version, self._write_patch(pieces) if fits else None

        with ThreadPoolExecutor(1) as pool:
            listing = pool.submit(self._series.ids if self._rank == 0 else list)
            versions, written = zip(*self._on_all(write_patch), strict=True)
        if len(set(versions)) > 1:
            what = f"together: the ranks publish the versions {sorted(set(versions))[:5]}"
            raise TensorMismatchError(what=what, fix="call publish on every rank, with the same version.")
        if base and all(written):
            self._base = self._on_first(
                lambda: self._commit_patch(base, written, version, listing.result(), watch)
            )
        if self._base is None:
            self._base = self._publish_keyframe(pieces, version, base)
        return self._base.id

    def maintain(self) -> None:
        """Do what no replica waits for: delete old versions, and store a keyframe if one is due."""
        base, self._base = self._base, None
        assert base is not None
        self._on_first(lambda: self._series.expire(self._ids, self._keep_last))
        if base.chain.keyframe_due:
            since = Stopwatch()
            ranks = self._on_all(partial(self._write_keyframe, base))
            keyframe = _link(ranks, _tensor_bytes(ranks), base.chain.links[-1].state)
            base = _Base(base.id, Chain((keyframe,), base.id), ranks, since)
        self._base = base

    def _write_patch(self, pieces: Mapping[Piece, ByteArray]) -> RankManifest:
        def encode(piece: Piece) -> tuple[ByteArray, str]:
            encoder, copy = self._encoders.pop(), self._copies[piece]
            try:
                return encoder.advance(copy, pieces[piece], piece.width), digest(pieces[piece])
            finally:
                self._encoders.append(encoder)

        with ThreadPoolExecutor(THREADS) as pool:
            results = list(pool.map(encode, self._copies))
        patches = {piece: patch for piece, (patch, _) in zip(self._copies, results, strict=True)}
        values = self._values([found for _, found in results])
        return write_rank(self._series.repository, self._rank, patches, values, history=None)

    def _commit_patch(
        self, base: _Base, ranks: Sequence[RankManifest], version: int, ids: list[str], watch: Stopwatch
    ) -> _Base | None:
        """Return None if a prune may have deleted a part of the chain."""
        # Data that a commit names is safe for at least an hour after that commit is deleted.
        if base.id not in ids:
            return None
        checks = None
        if base.since or watch.late:
            intact = all(rank.intact for rank in base.keyframe) and not (base.since or watch).late
            checks = NodeChecks(packs_exist=intact)
        patch = _link(ranks, _stored_bytes(ranks))
        chain = replace(base.chain, links=(*base.chain.links, patch))
        try:
            return self._commit(ids, chain, ranks, version, checks, _stored_bytes(base.keyframe))
        except PrunedMeanwhileError:
            return None

    def _publish_keyframe(self, pieces: Mapping[Piece, ByteArray], version: int, base: _Base | None) -> _Base:
        self._layout, watch = RankLayout.of(pieces), Stopwatch()
        shares, self._aliases = divide(self._all_gather(self._layout))

        def write() -> RankManifest:
            if list(self._copies) != (own := shares[self._rank]):
                self._copies = {}
                require_memory(sum(piece.nbytes for piece in own), "a copy of the weights last published")
                self._copies = {piece: np.empty(piece.nbytes, np.uint8) for piece in own}
            for piece, copy in self._copies.items():
                copy[:] = pieces[piece]
            return self._write_keyframe(base)

        ranks = self._on_all(write)
        checks = NodeChecks(packs_exist=all(rank.intact for rank in ranks) and not watch.late)
        chain = Chain((_link(ranks, _tensor_bytes(ranks)),))
        return self._on_first(lambda: self._commit(self._series.ids(), chain, ranks, version, checks))

    def _write_keyframe(self, base: _Base | None) -> RankManifest:
        """Store the copies, without the chunks that the last keyframe has, such as frozen layers."""
        previous = self._series.previous()  # also refuses a name that holds something else
        nodes = base.chain.nodes if base else previous.nodes if previous else ()
        own = next((node.ref for node in nodes if node.node == f"k.{self._rank}"), None)
        return write_rank(
            self._series.repository,
            self._rank,
            self._copies,
            self._values([digest(copy) for copy in self._copies.values()]),
            history=TreeHistory(self._series.name, self._rank, own),
            files=self._files if self._rank == 0 else None,
        )

    def _values(self, digests: list[str]) -> dict[str, Any]:
        return {"digests": digests, "aliases": self._aliases if self._rank == 0 else {}}

    def _commit(
        self,
        ids: list[str],
        chain: Chain,
        ranks: Sequence[RankManifest],
        version: int,
        checks: NodeChecks | None,
        stored_before: int = 0,
    ) -> _Base:
        summary = {
            "version": version,
            "label": str(version),
            "chain": chain.encode(),
            "stored_bytes": stored_before + _stored_bytes(ranks),
        }
        commit = self._series.add(ids, ranks, chain.nodes, summary, checks)
        self._ids = [*ids, commit.snapshot]
        return _Base(commit.snapshot, chain)

    def _on_all(self, work: Callable[[], _Result]) -> list[_Result]:
        """Return each rank's result. If one fails, all raise, and none waits for it."""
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

    def _on_first(self, work: Callable[[], _Result]) -> _Result:
        results: list[Any] = self._on_all(lambda: work() if self._rank == 0 else None)
        first: _Result = results[0]
        return first


def _link(ranks: Sequence[RankManifest], nbytes: int, state: str | None = None) -> Link:
    return Link(state or secrets.token_hex(16), tuple(rank.node("") for rank in ranks), nbytes)


def _stored_bytes(ranks: Sequence[RankManifest]) -> int:
    return sum(rank.stored_bytes for rank in ranks)


def _tensor_bytes(ranks: Sequence[RankManifest]) -> int:
    return sum(rank.tensor_bytes for rank in ranks)
