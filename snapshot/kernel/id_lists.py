"""Reads the kernel's lists of numbers, such as those of CPUs, NUMA nodes and reserved ports."""

from __future__ import annotations

import re

# Five digits hold every port, and bound the memory that a damaged list can take.
_SPAN = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")


def parse_id_list(text: str) -> tuple[int, ...]:
    """Return the numbers of a list such as `0-3,8` (cpuset(7)), sorted."""
    numbers: set[int] = set()
    for first, last in _SPAN.findall(text):
        numbers.update(range(int(first), int(last or first) + 1))
    return tuple(sorted(numbers))
