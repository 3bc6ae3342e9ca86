"""Native writes go exactly where their destinations say."""

from __future__ import annotations

import errno
import os
import resource
import signal
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot._system.destinations import Destination, spans_of
from cw_snapshot.errors import InternalError
from tests.support.delivery import deliver_to

SIZE = 64
edges = st.lists(st.integers(0, SIZE), max_size=12).map(sorted)


@given(edges, st.lists(edges, max_size=3), st.sampled_from([0, 1 << 63, (1 << 64) - SIZE]), st.booleans())
def test_each_destination_gets_the_bytes_of_its_spans(
    cuts: list[int], wanted: list[list[int]], base: int, by_pid: bool
) -> None:
    """Also at the end of the address space, and where two destinations want the same bytes."""
    stream = bytes(range(1, SIZE + 1))
    chunks = [(start, end) for start, end in zip(cuts[::2], cuts[1::2], strict=False) if start < end]
    memory, expected = np.zeros((2, len(wanted), SIZE), np.uint8)
    destinations = []
    for row, right, ends in zip(memory, expected, wanted, strict=True):
        spans = [(start, end) for start, end in zip(ends[::2], ends[1::2], strict=False) if start < SIZE]
        columns = [(base + start, end - start, row.ctypes.data + start) for start, end in spans]
        destinations.append(Destination(np.array(columns, np.uint64).reshape(-1, 3), by_pid * os.getpid()))
        for at in range(SIZE):
            if all(any(start <= at < end for start, end in some) for some in (spans, chunks)):
                right[at] = stream[at]
    deliver_to(destinations, [(base + start, stream[start:end]) for start, end in chunks])
    assert memory.tolist() == expected.tolist()


def test_a_write_that_ends_early_is_continued_until_it_fails(tmp_path: Path) -> None:
    """As where the disk gets full."""
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    start = 1 << 30  # beyond the end of any file that the test runner writes meanwhile
    with (tmp_path / "file").open("w+b") as file:
        resource.setrlimit(resource.RLIMIT_FSIZE, (start + 3, limits[1]))
        try:
            with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
                deliver_to([Destination(spans_of(0, 8, start), fd=file.fileno())], [(0, b"abcdefgh")])
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            signal.signal(signal.SIGXFSZ, handler)
        assert os.pread(file.fileno(), 8, start) == b"abc"


@pytest.mark.parametrize("starts", [(8, 0), (0, 4)])
def test_spans_that_do_not_ascend_are_refused(starts: tuple[int, int]) -> None:
    """The native search would miss some, and leave pages unwritten."""
    with pytest.raises(InternalError, match="ascend"):
        deliver_to([Destination(spans_of(starts, (8, 8), (0, 0)), fd=0)], [])
