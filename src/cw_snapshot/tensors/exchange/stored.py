"""A checkpoint in a repository as the source of an export."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from cw_snapshot.storage.documents import JsonFields
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.exchange.boxes import check_cover, cut, dense_strides, position
from cw_snapshot.tensors.exchange.nesting import FlatState, parse_path, tag_of
from cw_snapshot.tensors.exchange.torch_file import Blocks
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.streams import RankReader, Span

WINDOW = 64 << 20
"""The bytes of tensors that are fetched at once. Shards of columns pass through as many bytes again."""
_RANKS_AT_ONCE = 4


class StoredState:
    """A checkpoint's entries, in which each tensor is a `Piece`. Inconsistent manifests raise ValueError.

    :param progress: is called with the number of bytes of each window that was fetched.
    """

    def __init__(self, entry: Entry, progress: Callable[[int], None]) -> None:
        self._progress = progress
        self._places: dict[str, dict[Piece, tuple[RankReader, int]]] = {name: {} for name in entry.tensors}
        for rank in entry.ranks:
            for piece, (at, size) in rank.places.items():
                if size != piece.nbytes:
                    raise ValueError(f"a piece of {piece.name[:200]!r} has {size} bytes, not {piece.nbytes}")
                if size:
                    self._places[piece.name][piece] = (rank, at)
        for name, whole in entry.tensors.items():
            check_cover(whole, self.shards(name))
        self.flat = FlatState(dict(entry.tensors))
        for values in entry.metadata:
            fields = JsonFields(values)
            self.flat.entries.update(fields.mapping("objects"))
            self.flat.paths.update({name: parse_path(path) for name, path in fields.mapping("paths").items()})
            self.flat.outline = values.get("outline", self.flat.outline)
        for value in list(self.flat.entries.values()):
            if tag_of(value) == "subclass":  # its inner tensors mean nothing without the class
                for _, inner in value["subclass"][-1]:
                    self.flat.entries.pop(inner, None)

    def shards(self, name: str) -> list[Piece]:
        """Return the pieces of a tensor that the ranks have stored, without empty pieces."""
        return list(self._places[name])

    def reading(self, pieces: Iterable[Piece]) -> Blocks:
        """Return a function that gives the bytes of these pieces. Call it for each piece, in this order.

        Many small tensors are fetched together, and a large tensor in parts.
        """
        blocks = self._blocks(pieces)

        def blocks_of(piece: Piece) -> Iterator[memoryview]:
            left = piece.nbytes
            while left:
                box, data = next(blocks)
                assert box.name == piece.name
                left -= len(data)
                yield data.data

        return blocks_of

    def _blocks(self, pieces: Iterable[Piece]) -> Iterator[tuple[Piece, ByteArray]]:
        window = np.empty(WINDOW, np.uint8)
        batch: list[tuple[Piece, ByteArray]] = []
        filled = 0
        for box in (box for piece in pieces for box in cut(piece, WINDOW)):
            if filled + box.nbytes > WINDOW:
                yield from self._fetched(batch)
                batch = []
                filled = 0
            batch.append((box, window[filled : filled + box.nbytes]))
            filled += box.nbytes
        yield from self._fetched(batch)

    def _fetched(self, batch: Sequence[tuple[Piece, ByteArray]]) -> Sequence[tuple[Piece, ByteArray]]:
        """Fill the arrays. Unlike `Entry.read`, this needs no whole rows, which may have any size."""
        spans: dict[RankReader, list[Span]] = {}
        scattered = []
        for box, data in batch:
            places = self._places[box.name]
            for stored in [box] if box in places else places:
                if common := stored.overlap(box):
                    rank, at = places[stored]
                    view = box.view(data, common)
                    part = view.reshape(-1) if view.flags.c_contiguous else np.empty(view.size, np.uint8)
                    if not view.flags.c_contiguous:
                        scattered.append((view, part))
                    start = at + position(stored, common, dense_strides(stored.sizes))
                    spans.setdefault(rank, []).append((start, part))
        with ThreadPoolExecutor(_RANKS_AT_ONCE) as pool:
            list(pool.map(RankReader.read, spans, spans.values()))
        for view, part in scattered:
            view[...] = part.reshape(view.shape)
        self._progress(sum(len(data) for _, data in batch))
        return batch
