"""Reading a job's log that has reached its size limit, so that cw-init repeatedly cuts older output out of it
(native/criu_cow/init/init_log.c).

Two words are used here. An *offset* counts all bytes of output, including dropped ones, so a reader's offset
stays valid after the next cut. A *position* is a place in the file as it is now.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LogTruncation:
    """The place in a job's log file where cw-init last cut out output to keep the log within its
    size limit.
    """

    at: int = -1
    """The position in the log file of the line that says output was dropped; -1 if there is none."""
    rest: int = -1
    """The position in the log file at which output continues after the line that says some was dropped."""
    shift: int = 0
    """The difference, in bytes, between a place in the job's complete output and the same place in the log
    file, for places after the part that was cut out of the file.
    """

    def position(self, offset: int, size: int) -> int:
        """Return the position in a log file of `size` bytes at which a reader continues, given `offset`, its
        place in the job's complete output. If that place was cut out of the file, return the position of the
        line that says output was dropped.
        """
        # The file has no cut: there never was one, or the file was truncated or begun again on another node.
        if not 0 <= self.at <= size:
            return offset if offset <= size else 0
        if offset <= self.at:
            return offset
        position = offset - self.shift
        if position < self.rest:  # the reader's place was cut out
            return self.at
        return min(position, size)

    def offset(self, position: int, size: int) -> int:
        """Return the offset that corresponds to a position in a log file of `size` bytes."""
        is_after_cut = 0 <= self.at <= size and position > self.at
        return position + self.shift if is_after_cut else position


def read(log: Path) -> LogTruncation:
    """Read cw-init's note of its last cut from the file beside the log."""
    try:
        notice_position, rest_position, shift, _ = map(int, Path(f"{log}.cut").read_bytes().split())
    except (OSError, ValueError):
        return LogTruncation()
    return LogTruncation(notice_position, rest_position, shift)
