"""Content-defined chunking: finding where chunks begin and end. Pure.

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

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.pages import PAGE_SIZE, WORDS_PER_PAGE

MAX_CHUNK_SIZE = 16 << 20
"""The largest chunk size in bytes that a repository may be configured with, and that a reader accepts."""

# One word out of each 512 bytes, off the word where headers and length fields like to sit.
_SAMPLE_OFFSET = 5
_SAMPLE_STRIDE = 64
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_SHIFT = np.uint64(32)
# Pages that may be zero are read in full, this many pages at a time (256 KiB stay in the cache).
_ZERO_BLOCK = 64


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


@dataclass(frozen=True)
class ChunkBoundaries:
    """The chunks and runs of zero pages (extents) that `find_boundaries` found, as parallel arrays in address
    order.
    """

    first: NDArray[np.int64]
    """For each chunk or run of zero pages, the index of its first page among the pages given to
    `find_boundaries`.
    """
    pages: NDArray[np.int64]
    start: NDArray[np.uint64]
    """For each chunk or run of zero pages, the address of its first page."""
    zero: NDArray[np.bool_]
    """For each range of pages that was found: True if it is a run of all-zero pages, False if it is
    a chunk.
    """
    open_from: int
    """The position, within one buffer of pages, of the first page of an unfinished last chunk, which
    continues in the next buffer. If no chunk is unfinished, the number of pages in the buffer.
    """


def find_boundaries(
    pages: NDArray[np.uint64], addresses: NDArray[np.uint64], params: ChunkerParams, *, last: bool
) -> ChunkBoundaries:
    """Divide pages into chunks and runs of zero pages. The last chunk may stay unfinished.

    :param pages: 64-bit words with shape (n, 512), n at least 1. The pages of the previous call's unfinished
        chunk come first.
    :param addresses: the address of each page, ascending.
    :param last: no pages follow, so the last chunk ends here.
    """
    count = len(pages)
    natural, zero = _classify(pages, params)
    begins = np.ones(count, dtype=np.bool_)
    begins[1:] = natural[:-1] | (zero[1:] != zero[:-1]) | (np.diff(addresses) != PAGE_SIZE)
    first = np.flatnonzero(begins)
    length = np.diff(first, append=count)
    first, length = _split_long(first, length, zero[first], params.maximum // PAGE_SIZE)

    open_from = count
    ended = last or natural[-1] or zero[-1] or length[-1] * PAGE_SIZE == params.maximum
    if not ended:
        open_from = int(first[-1])
        first, length = first[:-1], length[:-1]
    return ChunkBoundaries(
        first=first, pages=length, start=addresses[first], zero=zero[first], open_from=open_from
    )


def _classify(
    pages: NDArray[np.uint64], params: ChunkerParams
) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
    """Return two flags for every page: whether a chunk ends after it, and whether it is all zero."""
    samples = np.ascontiguousarray(pages[:, _SAMPLE_OFFSET::_SAMPLE_STRIDE].T)
    mix = np.full(len(pages), params.seed, dtype=np.uint64)
    for column in samples:
        mix ^= column
        mix *= _MULTIPLIER
        mix ^= mix >> _SHIFT
    # Pages whose samples are all zero have equal mixes: a cut after each would shred sparse memory.
    sparse = np.bitwise_or.reduce(samples, axis=0) == 0
    natural = (mix & np.uint64(params.average // PAGE_SIZE - 1)) == 0
    natural &= ~sparse
    zero = np.zeros(len(pages), dtype=np.bool_)
    suspects = np.flatnonzero(sparse)
    for begin in range(0, len(suspects), _ZERO_BLOCK):
        block = suspects[begin : begin + _ZERO_BLOCK]
        zero[block] = np.bitwise_or.reduce(pages[block], axis=1) == 0
    return natural, zero


def _split_long(
    first: NDArray[np.int64], length: NDArray[np.int64], zero: NDArray[np.bool_], maximum: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Split each range of non-zero pages that is longer than `maximum` pages into pieces of that length,
    counted from its beginning. Return the first page and the length of every resulting range.
    """
    pieces = np.where(zero, 1, -(-length // maximum))
    if not (pieces > 1).any():
        return first, length
    ends = np.repeat(first + length, pieces)
    order = np.arange(pieces.sum()) - np.repeat(np.cumsum(pieces) - pieces, pieces)
    begins = np.repeat(first, pieces) + order * maximum
    limit = np.repeat(np.where(zero, length, maximum), pieces)
    return begins, np.minimum(limit, ends - begins)


def as_pages(buffer: NDArray[np.uint8]) -> NDArray[np.uint64]:
    """View a buffer of whole pages as 64-bit words with shape (n, 512), without a copy."""
    return buffer.view(np.dtype("<u8")).reshape(-1, WORDS_PER_PAGE)
