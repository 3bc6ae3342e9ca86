"""Reading tensors from the manifests of all ranks, however the tensors were sharded when they were saved.

A *piece* is a box of a tensor: a range of indexes in each dimension (`layout.py`). Each rank has stored its
pieces one after the other in one *stream* of bytes (`streams.py`). A wanted piece is put together from the
stored pieces that overlap it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, NodeManifest
from cw_snapshot.tensors.errors import TensorMismatchError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece, whole_tensors
from cw_snapshot.tensors.streams import RankReader, Span, parsing


class Entry:
    """The manifests that the ranks stored for one checkpoint, keyframe or patch."""

    def __init__(
        self,
        repository: Repository,
        commit: Commit,
        nodes: Sequence[NodeManifest],
        threads: int = REQUEST_THREADS,
    ) -> None:
        self.name = f"{commit.job}/{commit.snapshot}"
        with ThreadPoolExecutor(threads) as pool:
            self.ranks = list(pool.map(lambda node: RankReader(repository, node.ref, self.name), nodes))
        self.metadata = [rank.metadata for rank in self.ranks]
        """The JSON that each rank gave with its pieces."""
        self.pieces = [piece for rank in self.ranks for piece in rank.places]
        with parsing(self.name):
            self.tensors = whole_tensors(self.pieces)
            """Each tensor as a whole, by name."""

    def read(self, wanted: Mapping[Piece, ByteArray]) -> None:
        """Fill each array with its piece, which may be any box of a stored tensor. Only the rows that the
        boxes touch are fetched.

        :raises TensorMismatchError: there is no such tensor, or it has another dtype or shape.
        """
        by_name: dict[str, list[Piece]] = {}
        for piece, target in wanted.items():
            if self.tensors.get(piece.name) != piece.whole or len(target) != piece.nbytes:
                evidence = [f"wanted: {piece}", f"stored: {self.tensors.get(piece.name)}"]
                raise TensorMismatchError(
                    what=self.name,
                    fix="load the tensors into the same model that saved them.",
                    evidence=evidence,
                )
            by_name.setdefault(piece.name, []).append(piece)
        for rank in self.ranks:
            self._read_rank(rank, wanted, by_name)

    def _read_rank(
        self, rank: RankReader, targets: Mapping[Piece, ByteArray], by_name: Mapping[str, Sequence[Piece]]
    ) -> None:
        """Fill those parts of the targets that this rank has stored."""
        spans: list[Span] = []
        scattered: list[tuple[Piece, Piece, Piece, ByteArray]] = []
        """The overlaps to copy after the read: wanted piece, overlap, stored rows, and their buffer."""
        for stored_piece, (stream_offset, size) in rank.places.items():
            with parsing(self.name):
                if size != stored_piece.nbytes:
                    raise ValueError(
                        f"a piece of {stored_piece.name[:200]!r} has {size} bytes, not {stored_piece.nbytes}"
                    )
            for piece in by_name.get(stored_piece.name, ()):
                overlap = stored_piece.overlap(piece)
                if overlap is None:
                    continue
                rows = stored_piece.rows(overlap)
                if rows == overlap == piece.rows(overlap):
                    # The overlap is whole rows of both pieces, so it can be read straight into the target.
                    start = piece.start_of(rows)
                    buffer = targets[piece][start : start + rows.nbytes]
                else:
                    # The columns differ: read whole stored rows, and copy the overlap out of them below.
                    buffer = np.empty(rows.nbytes, np.uint8)
                    scattered.append((piece, overlap, rows, buffer))
                spans.append((stream_offset + stored_piece.start_of(rows), buffer))
        if scattered:
            require_memory(sum(len(buffer) for *_, buffer in scattered), "dividing tensors in another way")
        rank.read(spans)
        for piece, overlap, rows, buffer in scattered:
            piece.view(targets[piece], overlap)[...] = rows.view(buffer, overlap)
