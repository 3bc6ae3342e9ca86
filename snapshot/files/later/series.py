"""Orders checkpoints by their names. No I/O.

A "series" is the checkpoints whose names differ only in their numbers, such as `step-9` and `step-10`.
"""

from __future__ import annotations

import re
from posixpath import basename

_NUMBER = re.compile(r"\d+")


def series_of(path: str) -> str:
    return _NUMBER.sub("", basename(path))


def is_further(path: str, other: str) -> bool:
    """Return whether a checkpoint comes after `other` in the same series, whatever their folders."""
    return series_of(path) == series_of(other) and _numbers(path) > _numbers(other)


def _numbers(path: str) -> list[int]:
    return [int(number) for number in _NUMBER.findall(basename(path))]
