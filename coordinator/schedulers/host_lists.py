"""Writes host names in the notation of Slurm and pdsh: `gpu[001-128,130],login1`. Pure.

coordinator/config/node_lists.py reads that notation.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable

_NUMBERED = re.compile(r"([^.]*?)([0-9]{1,9})([^0-9.]*(?:\..*)?)")
"""Splits a name at the last number of its first label."""
SPELLED_OUT = 8
"""Up to so many nodes are shown one by one."""


def nodes_text(names: Collection[str], separator: str = ", ") -> str:
    """Return a few names in their order, and many as ranges. That is for reading: ranges lose the order."""
    return separator.join(names) if len(names) <= SPELLED_OUT else compress(names)


def nodes_argument(names: Collection[str]) -> str:
    """Return the names as one word of a shell command."""
    return shlex.quote(nodes_in_order(names))


def nodes_in_order(names: Collection[str]) -> str:
    """Return many names as ranges that keep their order, which places the trees."""
    if len(names) <= SPELLED_OUT:
        return ",".join(names)
    runs: list[list[str]] = []
    for name in names:
        if runs and name == _next_name(runs[-1][-1]):
            runs[-1].append(name)
        else:
            runs.append([name])
    return ",".join(map(compress, runs))


def _next_name(name: str) -> str | None:
    """Return `gpu010` for `gpu009`, and None for a name without a number."""
    match = _NUMBERED.fullmatch(name)
    if not match:
        return None
    prefix, number, suffix = match.groups()
    return prefix + _next_number(number, width=len(number)) + suffix


def _next_number(number: str, width: int) -> str:
    return str(int(number) + 1).zfill(width)


def assume_dead_options(names: Collection[str]) -> str:
    """Return the options of a shell command that declare these nodes dead."""
    arguments = names if len(names) <= SPELLED_OUT else [nodes_argument(names)]
    return " ".join(f"--assume-dead {argument}" for argument in arguments)


def compress(names: Iterable[str]) -> str:
    """Return a short list that stands for these names."""
    numbers: dict[tuple[str, str], list[str]] = {}
    parts = []
    for name in dict.fromkeys(names):
        match = _NUMBERED.fullmatch(name)
        if match:
            prefix, number, suffix = match.groups()
            numbers.setdefault((prefix, suffix), []).append(number)
        else:
            parts.append(name)
    for (prefix, suffix), group in numbers.items():
        middle = group[0] if len(group) == 1 else f"[{_runs(group)}]"
        parts.append(prefix + middle + suffix)
    return ",".join(sorted(parts))


def _runs(numbers: list[str]) -> str:
    """Return numbers as ranges, such as `001-128,130`. A range is padded like its first number."""
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda digits: (len(digits), digits)):
        last_run = runs[-1] if runs else None
        if last_run and number == _next_number(last_run[-1], width=len(last_run[0])):
            last_run.append(number)
        else:
            runs.append([number])
    return ",".join(run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
