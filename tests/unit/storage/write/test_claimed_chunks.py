"""The compact record of claimed chunks answers like a set."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks

SIMILAR_IDS = st.builds(
    lambda at, byte: (bytes(at) + byte).ljust(32, b"\0"), st.integers(0, 31), st.sampled_from([b"\0", b"\1"])
)
"""They differ in one bit, and repeat often."""


@given(st.lists(st.lists(SIMILAR_IDS, max_size=20), max_size=5))
def test_only_the_first_of_equal_ids_is_new(calls: list[list[bytes]]) -> None:
    claimed, seen = ClaimedChunks(), set()
    for ids in calls:
        expected = []
        for one in ids:
            expected.append(one not in seen)
            seen.add(one)
        assert claimed.add(b"".join(ids)) == bytes(expected)
