from __future__ import annotations

import pytest

from cw_snapshot.storage.format.compression import Compression, Effort


@pytest.mark.parametrize(
    ("compression", "idle", "waiting"),
    [
        (Compression.FAST, Effort.LEAST, Effort.LEAST),
        (Compression.AUTO, Effort.USUAL, Effort.MOST),
        (Compression.SMALL, Effort.MOST, Effort.MOST),
    ],
)
def test_effort_follows_the_store(compression: Compression, idle: Effort, waiting: Effort) -> None:
    assert compression.effort(uploads_wait=False) is idle
    assert compression.effort(uploads_wait=True) is waiting
