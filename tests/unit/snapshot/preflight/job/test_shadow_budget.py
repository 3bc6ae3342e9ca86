"""Which jobs stay stopped while their pages are stored, and what would avoid it."""

from __future__ import annotations

import os
import secrets
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.node.phases.upload import default_memory
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.kernel import cgroups, tree
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup, PidsGroup
from cw_snapshot.snapshot.preflight.job.shadow_budget import (
    MemoryDemand,
    ShadowBudget,
    excess,
    limit_to_add,
    tasks_to_add,
)
from cw_snapshot.snapshot.preflight.prediction import rewrites
from cw_snapshot.snapshot.preflight.prediction.predict import Calibration, MeasuredRates, TreeSize, predict

MIB, GIB = 1 << 20, 1 << 30
POD = MemoryGroup("/pod", 1000 * GIB, 200 * GIB, 0, 0, kills_all=True)
FACTS = TreeSize(8, 8, 0, 0, 0, (), private_bytes=200 * GIB, shared_bytes=0, carried_bytes=0)


def budget(monkeypatch: pytest.MonkeyPatch, group: MemoryGroup, facts: TreeSize, *, inside: bool = False):
    monkeypatch.setattr(cgroups, "memory_groups", lambda _: [group])
    monkeypatch.setattr(cgroups, "memory_of", lambda _: [group] if inside else [])
    monkeypatch.setattr(cgroups, "pids_of", lambda _: [])
    return ShadowBudget(tree.find(os.getpid()), facts, 10 * GIB)


@pytest.mark.parametrize(
    ("group", "gpu_gib", "inside", "read_gib"),
    [
        (POD, 0, False, 0),
        (POD, 640, False, 160),
        (replace(POD, usage=900 * GIB), 0, False, 175),
        (replace(POD, usage=900 * GIB), 0, True, 185),
        (replace(POD, usage=900 * GIB, reclaimable=700 * GIB), 0, False, 0),
    ],
)
def test_only_what_does_not_fit_is_read_in_the_pause(
    group: MemoryGroup, gpu_gib: int, inside: bool, read_gib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = budget(monkeypatch, group, replace(FACTS, gpu_bytes=gpu_gib * GIB), inside=inside)
    assert found.read_in_pause_bytes // GIB == read_gib
    assert [f.severity for f in found.findings(goes_on=True)] == [Severity.WARNING] * bool(read_gib)
    assert [f.severity for f in found.migration_findings()] == [Severity.REFUSAL] * bool(read_gib)
    assert not list(found.findings(goes_on=False))


@pytest.mark.parametrize(("gpu_gib", "spare_gib"), [(0, 232), (640, 0)])
def test_buffers_may_grow_into_half_of_what_the_shadows_leave(
    gpu_gib: int, spare_gib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = budget(monkeypatch, POD, replace(FACTS, gpu_bytes=gpu_gib * GIB), inside=True)
    assert found.spare_bytes // GIB == spare_gib


def test_a_take_that_would_fill_the_jobs_own_group_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    full = replace(POD, usage=995 * GIB)
    (refusal,) = budget(monkeypatch, full, FACTS, inside=True).findings(goes_on=False)
    assert refusal.severity is Severity.REFUSAL
    assert not list(budget(monkeypatch, full, FACTS).findings(goes_on=False))


@pytest.mark.parametrize(("headroom", "buffers"), [(GIB, 256 * MIB), (200 * MIB, 128 * MIB)])
def test_buffers_fit_our_own_group(headroom: int, buffers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups, "memory_of", lambda _: [replace(POD, usage=POD.limit - headroom), POD])
    assert default_memory() == buffers


@given(st.integers(64 * MIB, 2000 * GIB), st.floats(0.05, 1), st.floats(0, 1), st.integers(0, GIB))
def test_the_proposed_limit_is_enough_and_little_more(limit: int, used: float, gpu: float, ours: int) -> None:
    group = replace(POD, limit=limit, usage=int(limit * used))
    demand = MemoryDemand(group.usage, int(group.headroom * gpu), ours)
    more = limit_to_add(group, demand)
    assert excess(replace(group, limit=limit + more), demand) == 0
    margins = max(48 * MIB, (limit + more) // 8)
    assert more <= max(0, demand.rewritable + demand.coming + ours - group.headroom + margins + 2 * MIB)


@pytest.mark.parametrize(("rewritten_gib", "read_gib"), [(10, 0), (30, 175), (200, 175)])
def test_without_oom_group_a_job_that_rewrites_little_keeps_its_short_pause(
    monkeypatch, rewritten_gib, read_gib
):
    monkeypatch.setattr(rewrites, "expected_bytes", lambda *_: rewritten_gib * GIB)
    found = budget(monkeypatch, replace(POD, usage=900 * GIB, kills_all=False), FACTS)
    assert found.read_in_pause_bytes // GIB == read_gib
    assert [finding.code for finding in found.findings(goes_on=True)] == ["memory-limit"] * bool(read_gib)
    assert found.fits(200 * GIB) == (not read_gib)
    assert not list(found.migration_findings())


def test_the_next_take_learns_of_shadows_that_did_not_fit(monkeypatch):
    monkeypatch.setattr(rewrites, "_changing_share", lambda *_: 0.0)
    name = secrets.token_hex(8)
    monkeypatch.setattr(rewrites, "_name_of", lambda _: name)
    tight = replace(POD, usage=900 * GIB, kills_all=False)
    for cost, is_long in ((GIB, False), (None, True)):
        budget(monkeypatch, tight, FACTS).note_shadow_cost(cost)
        assert bool(budget(monkeypatch, tight, FACTS).read_in_pause_bytes) == is_long


def test_tasks() -> None:
    group = PidsGroup("/pod", limit=100, tasks=80, peak=90, keeps_shadows=True)
    assert [tasks_to_add(group, processes) for processes in (10, 11)] == [0, 2]
    assert tasks_to_add(replace(group, peak=100), 5) == 5
    assert tasks_to_add(replace(group, keeps_shadows=False), 11) == 0


def test_the_pause_is_longer_and_the_take_is_not() -> None:
    rates = MeasuredRates(GIB, "")
    short, long = (
        predict(replace(FACTS, read_in_pause_bytes=n * GIB), Calibration(), rates) for n in (0, 30)
    )
    assert long.pause_seconds == pytest.approx(short.pause_seconds + 30)
    assert long.durable_seconds == pytest.approx(short.durable_seconds)


@pytest.mark.parametrize(
    ("place", "crowded"), [("/slice/pod/box", True), ("/slice/pod", True), ("/slice", False)]
)
def test_a_neighbours_peak_of_tasks_does_not_count(
    monkeypatch: pytest.MonkeyPatch, place: str, crowded: bool
) -> None:
    own = Path("/slice/pod/box")
    monkeypatch.setattr(cgroups, "folders", lambda *_: [own, *own.parents])
    monkeypatch.setattr(
        cgroups, "pids_of", lambda _: [PidsGroup(place, 10_000, 20, peak=10_000, keeps_shadows=True)]
    )
    findings = ShadowBudget(tree.find(os.getpid()), FACTS, 0).findings(goes_on=True)
    assert [finding.code for finding in findings] == ["pids-max"] * crowded
