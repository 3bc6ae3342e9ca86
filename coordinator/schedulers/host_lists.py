"""Lists of host names in the notation of Slurm and pdsh: `gpu[001-128,130],login1`. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import product
from math import prod

MAX_HOSTS = 16384
"""The most names that a list may stand for. A mistyped range must not issue a million certificates."""
_RANGE = re.compile(r"\s*([0-9]{1,9})\s*(?:-\s*([0-9]{1,9})\s*)?")
_NUMBERED = re.compile(r"([^.]*?)([0-9]{1,9})([^0-9.]*(?:\..*)?)")
"""Splits a name at the last number of its first label."""


def split(text: str) -> list[str]:
    """Split a list at the commas and white space outside its brackets.

    :raises ValueError: the brackets don't match.
    """
    text = text.replace("\ufeff", " ")
    if re.search(r"[\[\]]", re.sub(r"\[[^\[\]]*\]", "", text)):
        raise ValueError("its brackets don't match")
    return re.findall(r"(?:\[[^\]]*\]|[^\s,\[])+", text)


def expand(pattern: str) -> list[str]:
    """Return the names that one element of a list stands for. A range's numbers have at least as many digits
    as its first is written with.

    :raises ValueError: a range is malformed, or there are more than `MAX_HOSTS` names.
    """
    parts = re.split(r"\[([^\]]*)\]", pattern)
    ranges = [_ranges(part) for part in parts[1::2]]
    if prod(sum(len(numbers) for numbers, _ in one) for one in ranges) > MAX_HOSTS:
        raise ValueError(f"it has more than {MAX_HOSTS} names, the limit on hosts in a list")
    choices = [[part] for part in parts]
    choices[1::2] = [[f"{n:0{width}}" for numbers, width in one for n in numbers] for one in ranges]
    return ["".join(chosen) for chosen in product(*choices)]


def _ranges(text: str) -> list[tuple[range, int]]:
    found = []
    for part in text.split(","):
        if not (match := _RANGE.fullmatch(part)) or int(match[1]) > int(match[2] or match[1]):
            raise ValueError(f"{part!r} is not a number or a rising range, such as 001-128")
        found.append((range(int(match[1]), int(match[2] or match[1]) + 1), len(match[1])))
    return found


def compress(names: Iterable[str]) -> str:
    """Return a short list that stands for these names."""
    numbers: dict[tuple[str, str], list[str]] = {}
    plain = []
    for name in dict.fromkeys(names):
        if match := _NUMBERED.fullmatch(name):
            numbers.setdefault((match[1], match[3]), []).append(match[2])
        else:
            plain.append(name)
    for (before, after), found in numbers.items():
        plain.append(before + (found[0] if len(found) == 1 else f"[{_runs(found)}]") + after)
    return ",".join(sorted(plain))


def _runs(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda one: (len(one), one)):
        if runs and number == f"{int(runs[-1][-1]) + 1:0{len(runs[-1][0])}}":
            runs[-1].append(number)
        else:
            runs.append([number])
    return ",".join(run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
