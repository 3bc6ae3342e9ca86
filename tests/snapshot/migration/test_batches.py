"""Parcels survive any order, and damage is a clear error."""

from __future__ import annotations

import hashlib
import random
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.migration.batches import Kind, Message, ParcelDamagedError, Unpacker, seal_pages
from cw_snapshot.snapshot.migration.sender import PARCEL_BYTES

BUFFER = memoryview(bytearray(PARCEL_BYTES))
NOISE = hashlib.shake_128().digest(2 * PARCEL_BYTES)


def packed(message: Message) -> list[bytes]:
    return [bytes(BUFFER[: pack(BUFFER)]) for pack in message.parcels()]


@settings(derandomize=True, deadline=None, max_examples=30)
@given(
    st.lists(
        st.integers(0, 9) | st.integers(PARCEL_BYTES - 60, PARCEL_BYTES) | st.just(len(NOISE)), max_size=3
    ),
    st.randoms(),
)
def test_a_message_is_complete_with_its_last_parcel(sizes: list[int], order: random.Random) -> None:
    message, unpacker = Message(Kind.RUNS, "\udcff", [NOISE[:size] for size in sizes]), Unpacker()
    order.shuffle(parcels := packed(message))
    *early, last = (unpacker.unpack(memoryview(parcel)) for parcel in parcels)
    assert not any(early) and isinstance(last, Message)
    assert Message(last.kind, last.document, [*map(bytes, last.parts)]) == message


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.booleans(), st.integers(0, 60), st.binary(max_size=4), st.integers(0, 4))
def test_damage_raises_nothing_else(pages: bool, at: int, new: bytes, cut: int) -> None:
    (good,) = packed(Message(Kind.RUNS, [1], [b"part"]))
    if pages:
        good = bytes(BUFFER[: seal_pages(BUFFER, 2, [(4096, 8)])])
    with suppress(ParcelDamagedError):
        Unpacker().unpack(memoryview(good[:at] + new + good[at + cut :]))


def test_another_version_is_refused() -> None:
    with pytest.raises(ParcelDamagedError, match="format is 2"):
        Unpacker().unpack(memoryview(b"\2" + packed(Message(Kind.RUNS, []))[0][1:]))
