"""A restore prefetches on idle cores, or to hide a network."""

from __future__ import annotations

import math
import os
from pathlib import Path

import pytest

from cw_snapshot.coordinator.dataplane.prefetch_threads import CpuAvailability, prefetch_threads
from cw_snapshot.snapshot.kernel import cgroups, mounts
from cw_snapshot.storage.backends.directory import DirectoryBackend
from tests.support.storage.doubles import MemoryBackend


@pytest.mark.parametrize(
    ("online", "allowed", "quota", "other_tasks", "idle"),
    [
        (2, 2, math.inf, 0, 1),
        (2, 2, math.inf, 1, 0),
        (2, 2, math.inf, 9, 0),
        (128, 1, math.inf, 0, 0),
        (128, 128, 1.5, 0, 0),
        (128, 128, 4, 100, 3),
        (128, 16, math.inf, 64, 7),
    ],
)
def test_idle_cores(online: int, allowed: int, quota: float, other_tasks: int, idle: int) -> None:
    assert CpuAvailability(online, allowed, quota, other_tasks).idle == idle


@pytest.mark.parametrize(
    ("inner", "outer", "quota"),
    [
        ({}, {"cpu.max": "max 100000\n"}, math.inf),
        ({"cpu.max": "400000 100000\n"}, {"cpu.max": "75000 50000\n"}, 1.5),
        ({"cpu.cfs_quota_us": "200000\n"}, {"cpu.cfs_quota_us": "-1\n"}, 2),
    ],
)
def test_the_tightest_quota_counts(
    tmp_path: Path, inner: dict[str, str], outer: dict[str, str], quota: float
) -> None:
    places = [tmp_path / "inner", tmp_path]
    places[0].mkdir()
    for place, files in zip(places, (inner, outer), strict=True):
        for name, text in {"cpu.cfs_period_us": "100000\n", **files}.items():
            (place / name).write_text(text)
    assert cgroups.cpu_quota(places) == quota


@pytest.mark.parametrize(("kind", "threads"), [("xfs", 0), ("nfs4", 7), ("lustre", 7)])
def test_with_one_cpu_only_a_remote_repository_is_prefetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, threads: int
) -> None:
    table = f"1 0 8:1 / / rw - ext4 disk rw\n2 1 0:9 / {tmp_path.resolve()} rw - {kind} store rw\n"
    monkeypatch.setattr(
        mounts, "visible_to", lambda _: {m.point: m for m in mounts.parse_mounts(table.encode())}
    )
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(allowed)])
    try:
        assert prefetch_threads(DirectoryBackend(tmp_path / "repository"), 8) == threads
        assert prefetch_threads(MemoryBackend(), 8) == 7
    finally:
        os.sched_setaffinity(0, allowed)
