"""Reads lists of nodes in the notation of Slurm and pdsh: `gpu[001-128,130],login1`. Pure.

Command lines, the cluster file and the policy file all use this parser, so a list means the same everywhere.
"""

from __future__ import annotations

import re
from itertools import product
from math import prod

MAX_HOSTS = 16384
"""The most names that a list may stand for. A mistyped range must not issue a million certificates."""
TOO_MANY = f"it has more than {MAX_HOSTS} names, the limit on hosts in a list"
_LONGEST_NAME = 255
"""As in DNS. A range multiplies a name's memory."""
_RANGE = re.compile(r"\s*([0-9]{1,9})\s*(?:-\s*([0-9]{1,9})\s*)?")


def parse(text: str) -> list[str]:
    """Return the names in a list, in their order and with any repetitions. Commas and white space separate.

    :raises ValueError: the list is malformed, or has more than `MAX_HOSTS` names.
    """
    names: list[str] = []
    for element in split(text):
        names += expand(element)
        if len(names) > MAX_HOSTS:
            raise ValueError(TOO_MANY)
    return names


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
        raise ValueError(TOO_MANY)
    longest = sum(map(len, parts[::2])) + sum(max(width for _, width in own) for own in ranges)
    if ranges and longest > _LONGEST_NAME:
        raise ValueError(f"its names have more than {_LONGEST_NAME} characters")
    choices = [[part] for part in parts]
    choices[1::2] = [[f"{n:0{width}}" for numbers, width in one for n in numbers] for one in ranges]
    return ["".join(chosen) for chosen in product(*choices)]


def _ranges(text: str) -> list[tuple[range, int]]:
    found = []
    for part in text.split(","):
        match = _RANGE.fullmatch(part)
        if not match or int(match[1]) > int(match[2] or match[1]):
            raise ValueError(f"{part!r} is not a number or a rising range, such as 001-128")
        found.append((range(int(match[1]), int(match[2] or match[1]) + 1), len(match[1])))
    return found
