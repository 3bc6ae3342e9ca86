"""Offsets in a full log, whose end cw-init keeps replacing (criu_cow_c/init/init_log.c).

A reader's offset counts the dropped bytes too, so that it means the same after the next cut.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LogTruncation:
    """Where a log was cut last."""

    at: int = -1
    """Position of the notice; -1 if there is none."""
    rest: int = -1
    """Position of what follows it."""
    shift: int = 0
    """Offset minus position, behind the notice."""

    def position(self, offset: int, size: int) -> int:
        """Where a reader goes on in a file of this size. One who has missed output gets the notice."""
        if not 0 <= self.at <= size:  # whole, truncated, or begun again on another node
            return offset if offset <= size else 0
        if offset <= self.at:
            return offset
        return self.at if offset - self.shift < self.rest else min(offset - self.shift, size)

    def offset(self, position: int, size: int) -> int:
        return position + self.shift if 0 <= self.at <= size and position > self.at else position


def read(log: Path) -> LogTruncation:
    try:
        at, rest, shift, _ = map(int, Path(f"{log}.cut").read_bytes().split())
    except (OSError, ValueError):
        return LogTruncation()
    return LogTruncation(at, rest, shift)
