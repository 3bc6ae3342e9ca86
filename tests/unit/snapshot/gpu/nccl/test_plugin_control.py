"""Whatever a process answers is parsed or refused."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from cw_snapshot.snapshot.gpu.nccl.plugin_control import parse_answer


@seed(1)
@given(st.lists(st.sampled_from([b'{"a":', b"}", b"[", b"]", b"1", b","]) | st.binary(max_size=2)))
def test_any_bytes(pieces: list[bytes]) -> None:
    with suppress(ValueError):
        assert isinstance(parse_answer(b"".join(pieces)), dict)


def test_depth() -> None:
    assert parse_answer(b'{"a":' * 8 + b"1" + b"}" * 8)
    with pytest.raises(ValueError, match="nested"):
        parse_answer(b'{"a":' * 9 + b"1" + b"}" * 9)
