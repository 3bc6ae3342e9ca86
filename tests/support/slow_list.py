"""A pytest plugin that marks the tests in tests/slow.txt as slow, and gives slow tests more time."""

from __future__ import annotations

from pathlib import Path

import pytest

LIST = Path(__file__).parents[1] / "slow.txt"
SLOW_TIMEOUT_SECONDS = 1800
"""For a slow test that names no limit of its own. Some take many minutes on a busy machine."""


def listed() -> set[str]:
    """Return the ids of the listed tests. One without parameters stands for all of its function."""
    return {line for line in LIST.read_text().splitlines() if line and not line.startswith("#")}


@pytest.hookimpl(tryfirst=True)  # before `-m` chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow = listed()
    for item in items:
        if item.nodeid in slow or item.nodeid.partition("[")[0] in slow:
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_SECONDS))
