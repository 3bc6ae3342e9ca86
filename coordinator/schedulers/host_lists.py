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
        last = _NUMBERED.fullmatch(runs[-1][-1]) if runs else None
        if last and name == f"{last[1]}{int(last[2]) + 1:0{len(last[2])}}{last[3]}":
            runs[-1].append(name)
        else:
            runs.append([name])
    return ",".join(map(compress, runs))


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
            numbers.setdefault((match[1], match[3]), []).append(match[2])
        else:
            parts.append(name)
    for (before, after), found in numbers.items():
        parts.append(before + (found[0] if len(found) == 1 else f"[{_runs(found)}]") + after)
    return ",".join(sorted(parts))


def _runs(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda one: (len(one), one)):
        if runs and number == f"{int(runs[-1][-1]) + 1:0{len(runs[-1][0])}}":
            runs[-1].append(number)
        else:
            runs.append([number])
    return ",".join(run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
