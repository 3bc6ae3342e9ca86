"""Content-defined chunking: the rules by which native/storage/cut.c finds where chunks begin and end.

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

import secrets
from dataclasses import dataclass, replace

from cw_snapshot.storage.pages import PAGE_SIZE

MAX_CHUNK_SIZE = 16 << 20
"""The largest chunk size in bytes that a repository may be configured with, and that a reader accepts."""

MAX_NEW_AVERAGE = 1 << 20
"""The largest average chunk size of a new repository. With more, a take would not fit into 128 MiB."""

LARGE_STREAM = 4 << 30
"""The size in bytes from which a file or a process's memory may get larger chunks.

With small chunks, a rank's next take can reuse more of its heap, which saves some 20 MB however large the
rank is. Tensors change as a whole, so for them small chunks only multiply the work of claims, manifests and
prunes.
"""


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
    large_average: int | None = None
    """What replaces `average` for a file or a process's memory of `LARGE_STREAM` bytes or more, if set."""

    def __post_init__(self) -> None:
        for average in (self.average, self.average_for(LARGE_STREAM)):
            is_power_of_two = (average & (average - 1)) == 0
            if average < PAGE_SIZE or not is_power_of_two:
                raise ValueError(f"average chunk size {average} is not a power of two of at least a page")
            if self.maximum % PAGE_SIZE or not average <= self.maximum <= MAX_CHUNK_SIZE:
                raise ValueError(f"maximum chunk size {self.maximum} is not allowed")
        if not 0 <= self.seed < 1 << 64:
            raise ValueError("the chunker's seed does not fit 64 bits")

    def average_for(self, nbytes: int) -> int:
        """Return the average chunk size for a file or a process's memory of this size."""
        return self.average if self.large_average is None or nbytes < LARGE_STREAM else self.large_average


def new_chunker(average: int | None = None) -> ChunkerParams:
    """Return the parameters for a new repository, with a random seed.

    :param average: the average chunk size for all data, at most `MAX_NEW_AVERAGE`. By default it is 128 KiB,
        and that maximum for large streams.
    :raises ValueError: `average` is not allowed.
    """
    params = ChunkerParams(maximum=2 * MAX_NEW_AVERAGE, seed=secrets.randbits(64))
    if average is None:
        return replace(params, large_average=MAX_NEW_AVERAGE)
    if average > MAX_NEW_AVERAGE:
        raise ValueError(f"average chunk size {average} is more than {MAX_NEW_AVERAGE}")
    return replace(params, average=average)
