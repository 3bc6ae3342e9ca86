"""What earlier takes tell, from their records."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.records.operations.take_history import (
    ASSUMED_RATE_OF_CORE,
    PastTake,
    past_takes,
    predict_rates,
)

MIB = 1 << 20


def past(
    job: str = "llama", repository: str = "/r", seconds: float = 2.0, ratio: float | None = 1.0
) -> PastTake:
    return PastTake(job, repository, 1000 * MIB, 250 * MIB, seconds, ratio)


def test_without_history() -> None:
    found = predict_rates([], "llama", "/r", 4)
    assert found.bytes_per_second == 4 * ASSUMED_RATE_OF_CORE
    assert found.source.startswith("assumed")
    assert (found.stored_share, found.pause_factor) == (None, 1.0)


def test_the_job_tells_more_than_others() -> None:
    takes = [past("other", seconds=1.0), past(seconds=4.0), past(seconds=2.0), past(seconds=2.0)]
    found = predict_rates(takes, "llama", "/r", 4)
    assert found.source == "earlier takes of this job"
    assert found.bytes_per_second == 500 * MIB  # the median
    assert found.stored_share == 0.25
    found = predict_rates(takes, "new", "/r", 4)
    assert found.source == "earlier takes into this repository"
    assert found.bytes_per_second == 500 * MIB
    assert found.stored_share is None  # other jobs' content says nothing
    assert predict_rates(takes, "new", "/elsewhere", 4).source.startswith("assumed")
    assert predict_rates(takes, "llama", "/elsewhere", 4).source.startswith("assumed")


def test_small_takes_tell_nothing_of_a_large_one() -> None:
    """What they take does not grow with the memory."""
    small = PastTake("llama", "/r", MIB, MIB // 2, 0.5, 1.0)
    found = predict_rates([small] * 3, "llama", "/r", 1)
    assert (found.bytes_per_second, found.stored_share) == (ASSUMED_RATE_OF_CORE, 0.5)
    assert predict_rates([small, small, past()], "llama", "/r", 1).bytes_per_second == 500 * MIB


def test_only_the_newest_count() -> None:
    takes = [past(seconds=1.0)] * 5 + [past(seconds=100.0)] * 20
    assert predict_rates(takes, "llama", "/r", 1).bytes_per_second == 1000 * MIB


@pytest.mark.parametrize(
    ("ratios", "factor"),
    [
        ([1.5], 1.0),
        ([1.5, 1.5], 1.0),
        ([1.4, 9.0, 1.4], 1.4),
        ([8.0, 9.0, 9.0], 2.0),
        ([0.1, 0.1, 0.1], 0.5),
        ([None, None, None], 1.0),
    ],
)
def test_pauses_that_were_longer_than_the_model(ratios: list[float | None], factor: float) -> None:
    takes = [past(ratio=ratio) for ratio in ratios]
    assert predict_rates(takes, "llama", "/r", 1).pause_factor == pytest.approx(factor)
    assert predict_rates(takes, "other", "/r", 1).pause_factor == 1.0


def write(state: Path, name: str, record: Any) -> None:
    folder = state / "operations" / name
    folder.mkdir(parents=True)
    (folder / "operation.json").write_text(record if isinstance(record, str) else json.dumps(record))


def test_reading_the_records(tmp_path: Path) -> None:
    assert list(past_takes(tmp_path)) == []
    result = {
        "pause_seconds": 0.3,
        "predicted": {"pause_seconds": 0.2, "rates": {"pause_factor": 2.0}},
        "pages": {"seen_bytes": 7, "stored_bytes": 3},
        "store_seconds": 1.5,
    }
    good = {"kind": "take", "outcome": "ok", "job": "a", "repository": "/r", "result": result}
    write(tmp_path, "1-take-a", good)
    write(tmp_path, "2-take-b", good | {"result": result | {"pause_seconds": None}, "job": "b"})
    write(tmp_path, "3-take-c", good | {"outcome": "running"})
    write(tmp_path, "4-take-d", "{")
    write(tmp_path, "5-take-e", good | {"result": {"pause_seconds": 0.3}})  # of an older version
    write(tmp_path, "6-restore-f", good)
    (tmp_path / "operations" / "7-take-g").mkdir()
    newest, oldest = past_takes(tmp_path)
    assert newest == PastTake("b", "/r", 7, 3, 1.5, None)
    # 0.2 s had been predicted with a factor of 2: the model alone said 0.1 s.
    assert oldest == PastTake("a", "/r", 7, 3, 1.5, pytest.approx(3.0))


def test_copies_to_arenas_have_a_rate_of_their_own() -> None:
    takes = [
        PastTake("a", "/r", 0, 0, 0, None, 1e-9),
        PastTake("a", "/r", 0, 0, 0, None, 1e-11, arena_gpus=8),
    ]
    rates = predict_rates(takes, "a", "/r", 1)
    assert (rates.gpu_seconds_per_byte, rates.arena_seconds_per_byte) == (1e-9, 8e-11)


def test_how_fast_gpu_memory_was_copied(tmp_path: Path) -> None:
    assert predict_rates([], "a", "/r", 1).gpu_seconds_per_byte == pytest.approx(0.5e-9)
    parts = {"locked": 1.0, "held": 4.0, "shadowed": 4.5, "went": 5.5}
    result = {
        "pause_seconds": 5.5,
        "pause_parts_seconds": parts,
        "predicted": {"pause_seconds": 5.0, "rates": {"pause_factor": 1.0}, "gpu_bytes": 10**9},
        "pages": {"seen_bytes": 7, "stored_bytes": 3},
        "store_seconds": 1.5,
    }
    write(
        tmp_path,
        "1-take-a",
        {"kind": "take", "outcome": "ok", "job": "a", "repository": "/r", "result": result},
    )
    found = predict_rates(list(past_takes(tmp_path)), "b", "/r", 1)
    assert found.gpu_seconds_per_byte == pytest.approx(4e-9)
    assert found.source.startswith("assumed"), "a small take"


def test_a_stopped_job_gives_no_rate_for_both_copies(tmp_path: Path) -> None:
    result = {
        "pause_seconds": None,
        "pause_parts_seconds": {"locked": 1.0, "held": 4.0, "shadowed": 4.5, "went": 0.0},
        "predicted": {"pause_seconds": 5.0, "rates": {"pause_factor": 1.0}, "gpu_bytes": 10**9},
        "pages": {"seen_bytes": 7, "stored_bytes": 3},
        "store_seconds": 1.5,
    }
    record = {"kind": "take", "outcome": "ok", "job": "a", "repository": "/r", "result": result}
    write(tmp_path, "1-take-a", record)
    assert [take.gpu_pace for take in past_takes(tmp_path)] == [None]


def test_what_nccl_added_to_a_pause_is_expected_again_of_that_job(tmp_path: Path) -> None:
    parts = {"cut": 1, "down": 2, "locked": 3, "held": 4, "shadowed": 5, "released": 6, "went": 26}
    result = {
        "pause_seconds": 26,
        "pause_parts_seconds": parts,
        "predicted": None,
        "pages": {"seen_bytes": 7, "stored_bytes": 3},
        "store_seconds": 1.5,
    }
    record = {"kind": "take", "outcome": "ok", "job": "a", "repository": "/r", "result": result}
    write(tmp_path, "1-take-a", record)
    assert [predict_rates(list(past_takes(tmp_path)), job, "/r", 1).nccl_seconds for job in "ab"] == [23, 0]
