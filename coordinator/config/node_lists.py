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
"""As in DNS. The limit bounds memory, since a range makes many copies of a name."""
_RANGE = re.compile(r"\s*(?P<first>[0-9]{1,9})\s*(?:-\s*(?P<last>[0-9]{1,9})\s*)?")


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
    text = text.replace("\ufeff", " ")  # a byte order mark
    outside_brackets = re.sub(r"\[[^\[\]]*\]", "", text)
    if "[" in outside_brackets or "]" in outside_brackets:
        raise ValueError("its brackets don't match")
    # An element is a run of whole brackets and of characters that don't separate.
    return re.findall(r"(?:\[[^\]]*\]|[^\s,\[])+", text)


def expand(pattern: str) -> list[str]:
    """Return the names that one element of a list stands for. A range's numbers have at least as many digits
    as its first is written with.

    :raises ValueError: a range is malformed, or there are more than `MAX_HOSTS` names.
    """
    # Literal texts and the contents of brackets alternate: "a[1-2]b" gives ["a", "1-2", "b"].
    parts = re.split(r"\[([^\]]*)\]", pattern)
    literals = parts[::2]
    brackets = [_ranges(part) for part in parts[1::2]]

    # The limits are checked before any name is built.
    counts = [sum(len(numbers) for numbers, _ in ranges) for ranges in brackets]
    if prod(counts) > MAX_HOSTS:
        raise ValueError(TOO_MANY)
    widths = [max(width for _, width in ranges) for ranges in brackets]
    name_length = sum(map(len, literals)) + sum(widths)
    if brackets and name_length > _LONGEST_NAME:
        raise ValueError(f"its names have more than {_LONGEST_NAME} characters")

    choices = [[literals[0]]]
    for ranges, literal in zip(brackets, literals[1:], strict=True):
        choices.append([f"{number:0{width}}" for numbers, width in ranges for number in numbers])
        choices.append([literal])
    return ["".join(pieces) for pieces in product(*choices)]


def _ranges(text: str) -> list[tuple[range, int]]:
    """Parse the content of a bracket. Return each range, with the digits to which its numbers are padded."""
    ranges = []
    for part in text.split(","):
        match = _RANGE.fullmatch(part)
        if not match or int(match["first"]) > int(match["last"] or match["first"]):
            raise ValueError(f"{part!r} is not a number or a rising range, such as 001-128")
        first = match["first"]
        last = match["last"] or first
        ranges.append((range(int(first), int(last) + 1), len(first)))
    return ranges
