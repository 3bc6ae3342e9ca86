from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

import pytest

from cw_snapshot._system.json_types import (
    Count,
    DocumentError,
    Unchecked,
    UnknownFieldError,
    checked,
    closed,
    fits,
    hex_bytes,
    matching,
    other_fields,
)


@closed
class Row(TypedDict):
    size: Count
    kind: NotRequired[Literal["a", "b"] | None]


@other_fields(int | bool)
class Figures(TypedDict, total=False):
    name: str


class Table(TypedDict):
    rows: list[Row]
    figures: NotRequired[Figures]
    counts: NotRequired[dict[Annotated[str, matching(r"\d+")], int]]
    note: NotRequired[Unchecked[str]]


def test_a_sound_document_is_returned_as_it_came() -> None:
    rows = [{"size": 0}, {"size": (1 << 63) - 1, "kind": None}, {"size": 1, "kind": "b"}]
    table = {"rows": rows, "figures": {"x": 1, "y": True}, "counts": {"1": -2}, "note": 5, "newer\udcff": []}
    assert checked(table, Table) is table


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rows": {}}, "t.rows is no list"),
        ({"rows": [None]}, "t.rows[0] is no object"),
        ({"rows": [{"size": 1}, {}]}, "t.rows[1] has no size"),
        ({"rows": [{"size": True}]}, "t.rows[0].size can't be 'True'"),
        ({"rows": [{"size": 1.0}]}, "t.rows[0].size can't be '1.0'"),
        ({"rows": [{"size": -1}]}, "t.rows[0].size can't be '-1'"),
        ({"rows": [{"size": 1 << 63}]}, f"t.rows[0].size can't be '{1 << 63}'"),
        ({"rows": [{"size": 1, "kind": []}]}, "t.rows[0].kind can't be '[]'"),
        ({"rows": [{"size": 1, "new": 1}]}, "t.rows[0].new is unknown"),
        ({"figures": {"x": None}}, "t.figures.x can't be 'None'"),
        ({"counts": {"1 x": 1}}, "t.counts can't be '1 x'"),
        ({"counts": {"1": "x" * 99}}, f"t.counts.1 can't be '{'x' * 40}'"),
    ],
)
def test_an_error_names_the_field(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(DocumentError) as raised:
        checked({"rows": []} | changes, Table, "t")
    assert str(raised.value) == message
    assert isinstance(raised.value, UnknownFieldError) == message.endswith("unknown")


def test_a_deeply_nested_value_is_refused_like_any_other() -> None:
    nested: list[Any] = []
    for _ in range(20_000):
        nested = [nested]
    assert not fits(nested, str)


def test_hexadecimal() -> None:
    texts = ["00ff", "", "00f", "0g00", "00FF", " 00a", "00a\n", "00\u0660\u0660"]
    assert list(filter(hex_bytes(2), texts)) == ["00ff"]


def test_a_type_that_can_not_be_checked_does_not_pass() -> None:
    with pytest.raises(TypeError, match="not a type of JSON"):
        fits([], set[str])
