"""What `test_regions.py` shares with other tests."""

from __future__ import annotations


def assert_whole(lines: list[str]) -> None:
    broken = [line for line in lines if not line.endswith(" ok") and not line.startswith("note:")]
    assert not broken, broken[:5]
