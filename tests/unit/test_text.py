"""Lists in messages."""

import pytest

from cw_snapshot._text import first_lines, first_names


@pytest.mark.parametrize(
    ("count", "phrase"),
    [(0, ""), (1, "0"), (2, "0, 1"), (3, "0, 1 and 1 more"), (2048, "0, 1 and 2,046 more")],
)
def test_only_the_first_names_are_shown(count, phrase):
    assert first_names([str(number) for number in range(count)], 2) == phrase


def test_the_lines_that_are_left_out_are_counted():
    assert first_lines(["a", "b"], 2) == ["a", "b"]
    assert first_lines(["a", "b", "c"], 2) == ["a", "b", "and 1 more"]
