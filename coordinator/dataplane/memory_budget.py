"""Divides one memory budget among the buffers of all takes on a machine, which are separate processes.

Each take keeps a file in /dev/shm that names its owner and the bytes that it claims. It holds a lock on that
file, so other takes can tell when it has died and ignore its claim. There is no common lock, so a take that
hangs holds up no other.

The files are named `memory.*`. Takes that share a machine or cgroup use the smallest of their budgets for it.
Five times a second, a take resizes its buffers to its share.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_PREFIX = "memory."
_SIZE_FIELD_BYTES = 8
"""The length in bytes of the integer that says how much buffer memory a take claims. It starts the file in
/dev/shm through which the take tells other takes of its claim. The take's owner and memory budgets follow as
JSON, and never change.
"""


@dataclass(frozen=True, slots=True)
class MemoryClaim:
    """The buffer memory that another take has claimed."""

    owner: str
    budgets: Mapping[str, int]
    """How many bytes all takes together may use for buffers, as this take found at its start: one figure for
    each of its memory cgroups, and one for the machine.
    """
    size: int


def allowance(owner: str, budgets: Mapping[str, int], others: Sequence[MemoryClaim]) -> int:
    """Return how many bytes of buffer memory one take may use, given the claims of the other takes on the
    machine.

    Each memory budget (the machine's, and each cgroup's) is split evenly among owners, and an owner's share
    among that owner's takes. The tightest budget decides. Memory that other takes still claim beyond their
    share is granted only once they release it.
    """

    def within(place: str) -> int:
        competitors = [other for other in others if place in other.budgets]
        # Using the smallest figure makes all these takes agree on the budget.
        budget = min([budgets[place], *(other.budgets[place] for other in competitors)])
        owners = [owner, *(other.owner for other in competitors)]
        fair_share = budget // len(set(owners)) // owners.count(owner)
        return min(fair_share, budget - sum(other.size for other in competitors))

    return max(0, min(map(within, budgets)))


class MemoryShare:
    """One take's claim on the buffer memory that all takes of a machine share, held until :meth:`close` or
    the end of its process.

    :param folder: holds a file for each take's claim; no other user may be able to write it.
    :raises OSError: the folder's file system is full.
    """

    def __init__(self, folder: Path, owner: str, budgets: Mapping[str, int]) -> None:
        self._owner = owner
        self._budgets = budgets
        self._claimed = 0
        self._path = folder / f"{_PREFIX}{secrets.token_hex(8)}"
        self._fd = os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600)
        try:
            os.write(self._fd, bytes(_SIZE_FIELD_BYTES) + json.dumps([owner, dict(budgets)]).encode())
            fcntl.flock(self._fd, fcntl.LOCK_EX)
            # The file gets its name only once it is locked, or it would look abandoned. `src_dir_fd` makes
            # Python call linkat(2), which can follow the link in /proc.
            os.link(f"/proc/self/fd/{self._fd}", self._path, src_dir_fd=self._fd)
        except OSError:
            os.close(self._fd)
            raise

    def renew(self, held: int) -> int:
        """Recompute this take's fair share of buffer memory, publish it to the other takes, and return the
        bytes that it may use from now on. Never waits.

        :param held: the most bytes that the take can be using until it applies the new limit.
        """
        allowed = self._allowance()
        if allowed > self._claimed:
            # Claim first, then look again. Of two takes that grow at once, at least one sees the other.
            self._claim(max(allowed, held))
            allowed = min(allowed, self._allowance())
        self._claim(max(allowed, held))
        return allowed

    def close(self) -> None:
        self._path.unlink(missing_ok=True)
        os.close(self._fd)

    def _claim(self, size: int) -> None:
        os.pwrite(self._fd, size.to_bytes(_SIZE_FIELD_BYTES), 0)
        self._claimed = size

    def _allowance(self) -> int:
        return allowance(self._owner, self._budgets, list(self._others()))

    def _others(self) -> Iterator[MemoryClaim]:
        """Yield the claims of the other takes that are alive, and delete the files of dead ones."""
        for path in self._path.parent.glob(f"{_PREFIX}*"):
            if path == self._path:
                continue
            with suppress(FileNotFoundError), path.open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:  # its take is alive, and holds the lock
                    content = file.read()
                    owner, budgets, *_ = json.loads(content[_SIZE_FIELD_BYTES:])
                    yield MemoryClaim(owner, budgets, int.from_bytes(content[:_SIZE_FIELD_BYTES]))
                else:
                    path.unlink()
