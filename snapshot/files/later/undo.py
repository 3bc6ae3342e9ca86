"""A program that puts checkpoints back if the restore that has moved them dies.

It reads JSON from its stdin until that is closed: the user's ids, and a `PendingMove` for each checkpoint.
It works on inherited descriptors of folders, so it needs no container that may be gone by then.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import suppress
from typing import NamedTuple


class PendingMove(NamedTuple):
    """The move of a checkpoint from `name` in the folder `origin` to `new_name` in the folder `aside`. The
    folders and the `journals` (see :mod:`.moves`) are open descriptors.
    """

    origin: int
    name: str
    aside: int
    new_name: str
    journals: list[int]
    record: str
    """The name of the move's record in each of the `journals`, until the restored job runs."""

    def undo(self) -> None:
        """Put the checkpoint back, unless the move has become final. If that fails, the records stay."""
        with suppress(OSError):
            # This fails if the move is final, because the record has another name then.
            os.lstat(self.record, dir_fd=self.journals[0])
            # It may not have been moved yet. No folder with contents is replaced (rename(2)).
            with suppress(FileNotFoundError):
                os.rename(self.new_name, self.name, src_dir_fd=self.aside, dst_dir_fd=self.origin)
            for journal in self.journals:
                os.unlink(self.record, dir_fd=journal)


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # a scheduler sends them to the restore and to us at once
    user, moves = json.loads(sys.stdin.buffer.read())
    if user:
        os.setgroups(user["groups"])
        os.setgid(user["gid"])
        os.setuid(user["uid"])
    for move in moves:
        PendingMove(*move).undo()


if __name__ == "__main__":
    main()
