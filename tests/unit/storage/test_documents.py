from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.documents import canonical, encode_with_checksum, parse_object, verify_checksum

documents = st.dictionaries(
    st.text(max_size=8),
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers()
        | st.floats(allow_nan=False, allow_infinity=False)
        | st.text(),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
        max_leaves=8,
    ),
    max_size=5,
)


@given(documents)
def test_seal(document: dict[str, object]) -> None:
    data = encode_with_checksum(document)
    parsed = parse_object(data)
    verify_checksum(parsed, data)
    assert {k: v for k, v in parsed.items() if k != "checksum"} == {
        k: v for k, v in document.items() if k != "checksum"
    }


@given(documents, st.data())
def test_any_flipped_bit_breaks_the_seal(document: dict[str, object], data: st.DataObject) -> None:
    sealed = bytearray(encode_with_checksum(document))
    at = data.draw(st.integers(0, len(sealed) - 1))
    sealed[at] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(ValueError, match=r"."):
        verify_checksum(parse_object(bytes(sealed)), bytes(sealed))


@pytest.mark.parametrize(
    "data",
    [
        b"", b"[]", b"1", b"{", b'{"a":NaN}', b'{"a":Infinity}', b"\xff\xfe", b"[" * 100_000,
        b'{"a":' * 100_000, b'{"a":' + b"1" * 10_000 + b"}",
    ],
)  # fmt: skip
def test_what_is_no_object(data: bytes) -> None:
    with pytest.raises(ValueError, match="it is not"):
        parse_object(data)


@pytest.mark.parametrize("value", [math.nan, math.inf, object(), b"bytes", {1, 2}])
def test_what_json_can_not_hold(value: object) -> None:
    with pytest.raises(ValueError, match=r"."):
        canonical({"a": value})
