"""Reading a log that has reached its size limit, from which cw-init keeps dropping output
(criu_cow_c/init/init_log.c).

A reader's offset counts the dropped bytes too, so that it stays valid after the next truncation. A position
is a place in the file as it is now.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LogTruncation:
    """Where output was last dropped from a log."""

    at: int = -1
    """The position in the log file of the line that says output was dropped; -1 if there is none."""
    rest: int = -1
    """The position in the log file at which output continues after the line that says some was dropped."""
    shift: int = 0
    """What to add to a position in the log file, after the place where output was dropped, to get a reader's
    offset, which counts the dropped bytes too.
    """

    def position(self, offset: int, size: int) -> int:
        """Return where a reader continues in a log file of `size` bytes, given its `offset`, which counts
        dropped bytes too. A reader that has missed output gets the line that says so.
        """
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
