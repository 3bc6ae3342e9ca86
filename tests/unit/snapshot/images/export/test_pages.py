"""Which pages must be in the images, so that criu alone brings them back."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.criu.images import VMA_ANON_PRIVATE, VMA_FILE_PRIVATE, Vma
from cw_snapshot.snapshot.images.export.pages import joined, written_zeros


def mapping(start: int, end: int, *, anonymous: bool) -> Vma:
    return Vma(start, end, 3, 2, VMA_ANON_PRIVATE if anonymous else VMA_FILE_PRIVATE, 0)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.booleans(), max_size=8), st.lists(st.integers(0, 3), min_size=30, max_size=30))
def test_zeros_of_file_mappings_are_written(kinds: list[bool], page: list[int]) -> None:
    """Three pages a mapping; a page is zero where `page` is 0."""
    mappings = [mapping(3 * n, 3 * n + 3, anonymous=kind) for n, kind in enumerate(kinds)]
    zeros = joined([(at, 1) for at in range(3 * len(kinds)) if page[at] == 0])
    found = written_zeros(mappings, zeros)
    assert [at for start, size in found for at in range(start, start + size)] == [
        at for at in range(3 * len(kinds)) if page[at] == 0 and not kinds[at // 3]
    ]


def test_runs_that_touch_are_one() -> None:
    assert joined([(8, 4), (0, 4), (4, 4), (20, 1)]) == [(0, 12), (20, 1)]
