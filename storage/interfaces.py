"""The interfaces that a caller of the storage package implements: `PageSource` supplies the pages to store,
`PageSink` says where restored pages go, and `ChunkBroker` decides which node stores each chunk.

Everything stored is a *stream*: one file or one process's memory, as a named sparse range of pages addressed
by byte offset. For a process the addresses are its virtual addresses; for a file they are file offsets, with
the last page padded with zeros and the real size recorded beside the stream. A page is *data*, *ZERO*
(present and all zero: it costs no storage but is recorded, because a restore may have to write zeros over
something else) or *absent* (not listed at all).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from cw_snapshot._system.destinations import Destination, RunArray


class PageSource(Protocol):
    """Pages to store, for example the memory of one stopped process.

    All three methods may block and may raise; whatever they raise aborts the whole operation and reaches its
    caller unchanged.

    A source with the attribute `reads_in_any_order = True` is read by several threads at once. Without it,
    one thread's copying limits the rate. One with `changes_as_a_whole = True` gets the chunks of a large
    stream, whatever its size.
    """

    def runs(self) -> Sequence[tuple[int, int]]:
        """Return the ranges of pages that this file or process memory has to store, as (start address,
        bytes).

        Both numbers are multiples of 4096. The ranges ascend and do not overlap; adjacent ones are treated as
        one. Called once, before any page is read.
        """
        ...

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill all of `buffer` with the bytes at address `start`, or raise. The range is whole pages, within
        one of the ranges that `runs` returned.

        Each byte is read once. Unless the source `reads_in_any_order`, that is in ascending order, but
        reading may begin in the middle and wrap around. What `buffer` held before is undefined, so a short
        read that is not raised becomes wrong memory in a snapshot.
        """
        ...

    def finish(self) -> None:
        """Raise if the pages that were read can't be trusted, for example because their process died
        meanwhile. Called once, after the last `read_into`.

        The pages enter the manifest only after this has returned; the source is not used afterwards.
        """
        ...


class PageSink(Protocol):
    """Says where the restored pages of one file or one process's memory go, for example into the new process.
    The reader then writes them there, in any order, from several threads and without calling the sink again.

    Each method is called once, before the first page is written. What it raises ends the restore.
    """

    def destinations(self, data: RunArray) -> Sequence[Destination]:
        """Return where to write the pages `data`, which are all that are not zeros.

        The last page of a file is padded with zeros, so a file's spans end at the size that the manifest
        records.
        """
        ...

    def zero(self, runs: RunArray) -> None:
        """Make these pages read as zeros."""
        ...


class Claim(Enum):
    """The answer that a node gets during a take when it asks whether it must store a chunk: yes, no because
    the repository has it, or no because it is already being stored.
    """

    KNOWN = "known"
    """The repository already holds the chunk."""
    PEER = "peer"
    """The caller need not store the chunk: another node of this operation was told to store it, or the caller
    itself was earlier.
    """
    YOURS = "yours"
    """The caller must store the chunk."""


class ChunkBroker(Protocol):
    """Decides during one take which of the trees' writers stores each chunk, so that no chunk is stored
    twice.

    For every chunk id, exactly one caller gets the answer `Claim.YOURS` (store it), and none does if the
    repository already holds the chunk. If that caller fails, the whole take fails: there is no commit, so
    nobody relies on the missing chunk. A broker is made for one operation and not used again.
    """

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        """Return for each chunk id in `ids` (32 bytes each), in order, whether the caller must store that
        chunk. Thread-safe.

        If `ids` holds the same id twice, at most the first gets the answer `Claim.YOURS` (store it).
        """
        ...
