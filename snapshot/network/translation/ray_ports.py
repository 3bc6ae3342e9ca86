"""Finds the ports on which a job's Ray will start new workers. No I/O.

Ray announces each new worker under the address that its node had at the start. If a restore has given that
address to another tree, only the port says which of the two a caller means (docs/internals/routes.md).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from posixpath import basename

_LIMIT = re.compile(r"--(min|max)_worker_port=([1-9][0-9]{0,4})")
_FIRST_EPHEMERAL = 32768
"""From here on, programs such as NCCL get ports that they announce under their present address."""


def worker_ports(commands: Iterable[Sequence[str]]) -> range:
    """Return the range that the first raylet among these commands gives its workers; empty without one."""
    for command in commands:
        if command and basename(command[0]) == "raylet":
            limits = {match[1]: int(match[2]) for match in map(_LIMIT.fullmatch, command) if match}
            if limits.keys() == {"min", "max"}:
                return range(limits["min"], min(limits["max"] + 1, _FIRST_EPHEMERAL))
    return range(0)
