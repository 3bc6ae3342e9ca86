"""Ranges behave like Python's sets."""

from __future__ import annotations

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.memory.ranges import Ranges

RUNS = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 8)), max_size=6)


@settings(derandomize=True, deadline=None, max_examples=200)
@given(RUNS, RUNS)
def test_like_sets(first: list[tuple[int, int]], second: list[tuple[int, int]]) -> None:
    a, b = Ranges.of(first), Ranges.of(second)
    x, y = ({at for start, size in runs for at in range(start, start + size)} for runs in (first, second))
    for found, expected in (a | b, x | y), (a & b, x & y), (a - b, x - y):
        assert [at for span in found.split_at(4) for at in range(*span)] == sorted(expected)
        assert (np.diff([edge for span in found for edge in span]) > 0).all()
        assert found.bytes == len(expected)
    assert a.overlaps(b) == bool(x & y)
    assert a.bytes_in(b.starts, b.ends).tolist() == [len(x & set(range(*span))) for span in b]
