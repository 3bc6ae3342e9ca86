"""A pytest plugin that marks the tests in tests/slow.txt as slow, and gives slow tests more time."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import durations

LIST = Path(__file__).parents[1] / "slow.txt"
SLOW_TIMEOUT_SECONDS = 1800
"""The least time limit of a slow test. A limit is there to end a hang, not to measure speed."""
_BUSY_FACTOR = 5
"""How many times its stored duration a test may take on a busy machine."""


def listed() -> set[str]:
    """Return the ids of the listed tests. One without parameters stands for all of its function."""
    return {line for line in LIST.read_text().splitlines() if line and not line.startswith("#")}


@pytest.hookimpl(tryfirst=True)  # before `-m` chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow = listed()
    stored_seconds = durations.read()
    for item in items:
        if item.nodeid in slow or item.nodeid.partition("[")[0] in slow:
            item.add_marker(pytest.mark.slow)
        if not item.get_closest_marker("slow"):
            continue
        least = max(SLOW_TIMEOUT_SECONDS, _BUSY_FACTOR * stored_seconds.get(item.nodeid, 0))
        own_limit = item.get_closest_marker("timeout")
        if own_limit is None or 0 < own_limit.args[0] < least:  # 0 means no limit
            item.add_marker(pytest.mark.timeout(least), append=False)
