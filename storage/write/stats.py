"""The counts of what has been stored."""

from __future__ import annotations

from dataclasses import dataclass
from operator import add


@dataclass(frozen=True)
class WriteStats:
    """How many bytes and chunks of a tree its `TreeWriter` has processed so far. All sizes but `stored_bytes`
    are uncompressed.
    """

    seen_bytes: int = 0
    zero_bytes: int = 0
    known_bytes: int = 0
    """The uncompressed size of the chunks that the repository already had."""
    peer_bytes: int = 0
    """The uncompressed size of the chunks that another node stores in this operation, or that occurred
    earlier in this tree.
    """
    new_bytes: int = 0
    """The uncompressed size of the chunks that this writer stored."""
    stored_bytes: int = 0
    """The compressed size of the chunks that this writer stored."""
    chunks: int = 0
    """The number of chunks seen. A chunk that occurs twice counts twice."""
    new_chunks: int = 0

    def plus(self, other: WriteStats) -> WriteStats:
        """Return the sum of both, field by field."""
        return WriteStats(*map(add, vars(self).values(), vars(other).values()))
