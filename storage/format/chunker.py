"""Content-defined chunking: the rules by which storage_c/cut.c finds where chunks begin and end.

A chunk is a run of consecutive pages, none of which is all zero. It ends

- after a page whose hash has log2(average chunk size / 4096) zero bits,
- at a gap between addresses,
- before an all-zero page,
- at the maximum size.

The hash is made of a few sampled words of the page, so it depends on the page's content and on nothing else:
the same pages give the same chunks in another process, at other addresses. Where two memories differ, or a
chunk was cut at the maximum size, their chunks agree again from the next boundary that the hash decides.

Pages arrive one buffer at a time. If nothing has ended a buffer's last chunk, its pages come first in the
next buffer, so the boundaries don't depend on the buffers' size.
"""

from __future__ import annotations

from dataclasses import dataclass

from cw_snapshot.storage.pages import PAGE_SIZE

MAX_CHUNK_SIZE = 16 << 20
"""The largest chunk size in bytes that a repository may be configured with, and that a reader accepts."""


@dataclass(frozen=True)
class ChunkerParams:
    """The chunking parameters of a repository. Equal data gives equal chunks only with equal parameters."""

    average: int = 128 << 10
    """Average chunk size in bytes: a power of two, at least one page."""
    maximum: int = 1 << 20
    """Largest chunk size in bytes: whole pages, from `average` to `MAX_CHUNK_SIZE`."""
    seed: int = 0
    """The 64-bit seed of the page hash that decides where chunks end. Without it, which only the repository's
    config holds, nobody can compute the chunk lengths of known data and so recognize that data in the store.
    """

    def __post_init__(self) -> None:
        if self.average < PAGE_SIZE or self.average & (self.average - 1):
            raise ValueError(f"average chunk size {self.average} is not a power of two of at least a page")
        if self.maximum % PAGE_SIZE or not self.average <= self.maximum <= MAX_CHUNK_SIZE:
            raise ValueError(f"maximum chunk size {self.maximum} is not allowed")
        if not 0 <= self.seed < 1 << 64:
            raise ValueError("the chunker's seed does not fit 64 bits")
