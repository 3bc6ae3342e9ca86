from __future__ import annotations

import sysconfig
from pathlib import Path

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from stored_frames import decompressed

from cw_snapshot.errors import NativePartsMissingError
from cw_snapshot.storage.format import byte_planes, native
from cw_snapshot.storage.format.codec import Codec


@given(st.binary(min_size=4, max_size=400), st.sampled_from([2, 4]))
def test_round_trip(data: bytes, width: int) -> None:
    data = data[: len(data) // width * width]
    lanes = byte_planes.split(data, width)
    highest = min(zstandard.compress(lanes[-1].data), lanes[-1].tobytes(), key=len)
    target = memoryview(bytearray(len(data) + 100))
    frame = byte_planes.join(lanes[:-1], highest, target)
    assert len(frame) == 4 * width + len(data) - len(lanes[-1]) + len(highest)
    assert decompressed(frame, {2: Codec.PLANES_2, 4: Codec.PLANES_4}[width], len(data)) == data


def test_an_installation_without_the_library(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As after an update of the source without another setup."""
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    with pytest.raises(NativePartsMissingError, match="not installed") as caught:
        native.load()
    assert "scripts/setup" in caught.value.fix
