"""A publishing rank's copy of the pieces that it stores, from which the next patches are made."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from cw_snapshot.tensors.host_memory import free_memory, require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.patches import PatchEncoder, digest
from cw_snapshot.tensors.streams import THREADS

_CHECKED_PATCH = 64 << 20
"""The size of a rank's pieces from which the memory for their patches is checked."""


class PublishedShare:
    def __init__(self) -> None:
        self.copies: dict[Piece, ByteArray] = {}
        """The pieces as they were last published."""
        self._encoders = [PatchEncoder() for _ in range(THREADS)]

    def overwrite(self, share: list[Piece], pieces: Mapping[Piece, ByteArray]) -> None:
        """Copy those of the rank's `pieces` that are in `share`."""
        if list(self.copies) != share:
            self.copies = {}
            require_memory(sum(piece.nbytes for piece in share), "a copy of the weights last published")
            self.copies = {piece: np.empty(piece.nbytes, np.uint8) for piece in share}
        for piece, copy in self.copies.items():
            copy[:] = pieces[piece]

    def advance(self, pieces: Mapping[Piece, ByteArray]) -> tuple[dict[Piece, ByteArray], list[str]] | None:
        """Bring the copies up to date, and return the patches that do so and the pieces' new digests.

        Return None if the patches might not fit into memory. A keyframe needs no memory beyond the copies.
        """
        total_bytes = sum(piece.nbytes for piece in self.copies)
        memory_limit = free_memory() // 2 if total_bytes >= _CHECKED_PATCH else total_bytes
        # A patch counts with its piece's size until it is made.
        reservations = dict.fromkeys(self.copies, 0)
        reserved_bytes = 0
        lock = threading.Lock()

        def reserve(piece: Piece, nbytes: int) -> bool:
            """Set the memory that is reserved for a piece's patch, and return whether all patches fit."""
            nonlocal reserved_bytes
            with lock:
                reserved_bytes += nbytes - reservations[piece]
                reservations[piece] = nbytes
                return total_bytes <= memory_limit or reserved_bytes <= memory_limit

        def encode(piece: Piece) -> tuple[ByteArray, str] | None:
            if not reserve(piece, piece.nbytes):
                return None
            encoder = self._encoders.pop()
            copy = self.copies[piece]
            try:
                patch = encoder.advance(copy, pieces[piece], piece.width)
            finally:
                self._encoders.append(encoder)
            reserve(piece, len(patch))
            return patch, digest(pieces[piece])

        with ThreadPoolExecutor(THREADS) as pool:
            encoded = list(filter(None, pool.map(encode, self.copies)))
        if len(encoded) < len(self.copies):
            return None
        patches = {piece: patch for piece, (patch, _) in zip(self.copies, encoded, strict=True)}
        return patches, [piece_digest for _, piece_digest in encoded]
