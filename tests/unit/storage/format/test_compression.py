from __future__ import annotations

import pytest

from cw_snapshot.storage.format.compression import Compression, CompressionEffort


@pytest.mark.parametrize(
    ("compression", "idle", "waiting"),
    [
        (Compression.FAST, CompressionEffort.LEAST, CompressionEffort.LEAST),
        (Compression.AUTO, CompressionEffort.USUAL, CompressionEffort.MOST),
        (Compression.SMALL, CompressionEffort.MOST, CompressionEffort.MOST),
    ],
)
def test_effort_follows_the_store(
    compression: Compression, idle: CompressionEffort, waiting: CompressionEffort
) -> None:
    assert compression.effort(uploads_wait=False) is idle
    assert compression.effort(uploads_wait=True) is waiting


def test_with_a_deadline_auto_compresses_tensors_only_while_the_store_is_slower() -> None:
    efforts = [Compression.AUTO.effort(uploads_wait=wait, has_deadline=True) for wait in (False, True)]
    assert efforts == [CompressionEffort.LEAST, CompressionEffort.USUAL]
    assert Compression.SMALL.effort(uploads_wait=False, has_deadline=True) is CompressionEffort.MOST
