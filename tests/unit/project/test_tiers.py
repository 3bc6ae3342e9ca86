"""The lists by which the tests are put into tiers and parts."""

from __future__ import annotations

import re
from pathlib import Path

from hypothesis import given, seed
from hypothesis import strategies as st

from tests.support import durations, slow_list

PROJECT = Path(__file__).parents[3]


def test_each_listed_slow_test_exists_and_is_not_a_features_quick_one() -> None:
    for test in slow_list.listed():
        function, _, parameters = test.partition("[")
        path, *_, name = function.split("::")
        source = (PROJECT / path).read_text()
        inherited = function.count("::") > 1
        assert inherited or f"def {name}(" in source, test
        decorators = source.partition(f"def {name}(")[0].rpartition("\n\n\n")[2]
        assert parameters or inherited or not re.search(r"(?m)^@pytest\.mark\.quick", decorators), test


@seed(20261230)
@given(st.lists(st.integers(1, 300), min_size=1, max_size=50), st.integers(1, 8))
def test_the_parts_hold_each_test_once_and_none_is_much_longer(seconds: list[int], count: int) -> None:
    stored = {f"test_{number}": each for number, each in enumerate(seconds)}
    parts = durations.split(stored, stored, count)
    assert [test for part in parts for test in part] == list(stored)
    assert max(sum(map(stored.get, part)) for part in parts) <= sum(seconds) / count + max(seconds)
