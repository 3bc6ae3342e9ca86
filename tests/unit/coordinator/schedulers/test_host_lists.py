from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.config.node_lists import parse
from cw_snapshot.coordinator.schedulers.host_lists import compress


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("gpu[008-010,7]", "gpu008 gpu009 gpu010 gpu7"),
        ("n[9-10].example.com,login", "n9.example.com n10.example.com login"),
        ("r[1-2]n[1-2]", "r1n1 r1n2 r2n1 r2n2"),
        ("\ufeffa\r\nb, c[1, 3 - 4],\r\n", "a b c1 c3 c4"),
        ("", ""),
    ],
)
def test_lists(text: str, meant: str) -> None:
    assert parse(text) == meant.split()


@pytest.mark.parametrize(
    "text", ["n[1-2", "n1]", "n[[1]]", "n[]", "n[2-1]", "n[a-c]", "n[1-]", "n[1-999999999]", "[1-200][1-200]"]
)
def test_lists_that_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"brackets|range|limit"):
        parse(text)


def test_a_large_cluster_is_one_word() -> None:
    assert (
        compress(f"gpu{n:04}.dc2.example" for n in range(2048) if n != 7)
        == "gpu[0000-0006,0008-2047].dc2.example"
    )


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.sets(st.text("ab019.-", min_size=1, max_size=4) | st.integers(0, 12).map("n{}".format)))
def test_a_compressed_list_stands_for_its_names(wanted: set[str]) -> None:
    assert sorted(parse(compress(wanted))) == sorted(wanted)
