from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases import upload
from cw_snapshot.coordinator.node.phases.upload import read_offsets, store_space_findings
from cw_snapshot.snapshot.preflight.prediction.predict import Prediction


def test_ranks_begin_apart() -> None:
    small, rank = 10, 1000
    assert read_offsets([small, rank, rank - 100, 0, rank, rank], tree=0) == [0, 0, 0.5, 0, 0.25, 0.75]
    assert read_offsets([], tree=0) == []
    assert read_offsets([0, 0], tree=1) == [0, 0]


@pytest.mark.parametrize(("trees", "ranks"), [(2, 1), (4, 2), (8, 8)])
def test_ranks_of_all_trees_lie_evenly(trees: int, ranks: int) -> None:
    found = sorted(at for tree in range(trees) for at in read_offsets([1000] * ranks, tree))
    assert found == [number / (trees * ranks) for number in range(trees * ranks)]


@pytest.mark.parametrize(
    ("known", "most", "told"),
    [
        (None, 200 << 20, "100 MiB free, at most 200 MiB to store"),
        (150 << 20, 200 << 20, "100 MiB free, about 150 MiB to store"),
        (50 << 20, 200 << 20, ""),
        (None, 100 << 20, ""),
    ],
)
def test_a_disk_that_is_too_small(
    known: int | None, most: int, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload, "free_bytes", lambda path: 100 << 20 if path == tmp_path else None)
    predicted = cast(Prediction, SimpleNamespace(stored_bytes=known, stored_most_bytes=most))
    found = store_space_findings(Settings(repository=str(tmp_path)), predicted)
    assert [finding.evidence for finding in found] == ([told] if told else [])


def test_a_store_that_tells_no_room() -> None:
    predicted = cast(Prediction, SimpleNamespace(stored_bytes=None, stored_most_bytes=1 << 60))
    for repository in (None, "s3://bucket/prefix", "/not/there"):
        assert store_space_findings(Settings(repository=repository), predicted) == []
