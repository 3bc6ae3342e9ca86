"""The bounds of a tree's requests, and of a restore's memory."""

from __future__ import annotations

import resource

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.request_limits import request_limits, restore_memory
from cw_snapshot.snapshot.kernel import cgroups

GIB, NONE = 1 << 30, resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("files", "processes", "free_tasks", "most"),
    [(1 << 19, NONE, 1 << 20, 128), (1024, NONE, 1 << 20, 32), (4096, 512, 1 << 20, 16), (4096, NONE, 9, 8)],
)
def test_workers_divide_what_the_limits_on_files_and_tasks_allow(
    monkeypatch: pytest.MonkeyPatch, files: int, processes: int, free_tasks: int, most: int
) -> None:
    limits = {resource.RLIMIT_NOFILE: files, resource.RLIMIT_NPROC: processes}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits[kind], NONE))
    monkeypatch.setattr(cgroups, "pids_of", lambda _: [cgroups.PidsGroup("pod", 5000 + free_tasks, 5000)])
    assert request_limits(Settings(), 8) == (most, 8)


def test_a_number_that_the_user_has_set_holds() -> None:
    assert request_limits(Settings(uploads=256), 8) == (32, 0)


@pytest.mark.parametrize(
    ("limit", "free", "tree", "budgets"),
    [(None, 1840, 640, (4, 300)), (None, 644, 640, (4, 4)), (None, 8, 2, (2, 2)), (6, 1840, 640, (6, 6))],
)
def test_downloads_get_a_quarter_of_the_memory_that_the_tree_leaves(
    limit: int | None, free: int, tree: int, budgets: tuple[int, int]
) -> None:
    found = restore_memory(Settings(limit_memory=limit and limit * GIB), free * GIB, tree * GIB)
    assert found == tuple(GIB * one for one in budgets)
