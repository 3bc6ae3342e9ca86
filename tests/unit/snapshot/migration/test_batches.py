"""Parcels survive any order, and damage is a clear error."""

from __future__ import annotations

import hashlib
import random
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.migration.batches import (
    BatchDamagedError,
    BatchDecoder,
    BatchKind,
    ControlMessage,
    finish_page_batch,
    pack_runs,
    page_batch_body,
)
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES

BUFFER = memoryview(bytearray(BATCH_BYTES))
NOISE = hashlib.shake_128().digest(2 * BATCH_BYTES)


def packed(message: ControlMessage) -> list[bytes]:
    return [bytes(BUFFER[: pack(BUFFER)]) for pack in message.batches()]


@settings(derandomize=True, deadline=None, max_examples=30)
@given(
    st.lists(
        st.integers(0, 9) | st.integers(BATCH_BYTES - 60, BATCH_BYTES) | st.just(len(NOISE)), max_size=3
    ),
    st.randoms(),
)
def test_a_message_is_complete_with_its_last_parcel(sizes: list[int], order: random.Random) -> None:
    message, unpacker = (
        ControlMessage(BatchKind.RUNS, "\udcff", [NOISE[:size] for size in sizes]),
        BatchDecoder(),
    )
    order.shuffle(parcels := packed(message))
    *early, last = (unpacker.unpack(memoryview(parcel)) for parcel in parcels)
    assert not any(early) and isinstance(last, ControlMessage)
    assert ControlMessage(last.kind, last.document, [*map(bytes, last.parts)]) == message


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.booleans(), st.integers(0, 60), st.binary(max_size=4), st.integers(0, 4))
def test_damage_raises_nothing_else(pages: bool, at: int, new: bytes, cut: int) -> None:
    (good,) = packed(ControlMessage(BatchKind.RUNS, [1], [b"part"]))
    if pages:
        page_batch_body(BUFFER, 1)[8:24] = pack_runs([(4096, 8)])
        good = bytes(BUFFER[: finish_page_batch(BUFFER, 2, 8, 1)])
    with suppress(BatchDamagedError):
        BatchDecoder().unpack(memoryview(good[:at] + new + good[at + cut :]))


def test_another_version_is_refused() -> None:
    with pytest.raises(BatchDamagedError, match="format version is 2"):
        BatchDecoder().unpack(memoryview(b"\2" + packed(ControlMessage(BatchKind.RUNS, []))[0][1:]))
